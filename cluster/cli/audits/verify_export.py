"""`bitnexus verify --export`: checks an export against its proof, offline."""

from dataclasses import dataclass
from pathlib import Path

from bitnexus.cluster.cli.audits.verify_result import VerifyResult
from bitnexus.cluster.errors import CommandError, ExitCode, cleaning_up
from bitnexus.cluster.offline.audit import AuditFailure
from bitnexus.cluster.offline.export_audit import ExportFaultError, ProvedExport, audit_export
from bitnexus.cluster.offline.export_proof import ExportProofError, proof_path
from bitnexus.cluster.output import progress_bar


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportResult(VerifyResult):
    """The result of verifying an export."""

    lines: int = 0
    sealer: str | None = None
    """The member that signed the last block."""
    signer: str | None = None
    """The member that signed the head in the proof, if there is one."""
    head: str | None = None
    """The signed head, in the format of `bitnexus head verify`."""


@cleaning_up()
def verify_export(file: Path, *, cluster_id: bytes | None) -> ExportResult:
    """Verify an export. A verification failure is returned, not raised."""
    try:
        with progress_bar(f"verify {file.name}", total=file.stat().st_size) as move:
            proved = audit_export(file, cluster_id=cluster_id, on_bytes=move)
    except ExportFaultError as error:
        return ExportResult.of("export", str(file), error.tally)
    except ExportProofError as error:
        return ExportResult(subject="export", where=str(file), finding=AuditFailure(0, str(error)))
    except OSError as error:
        detail = f"{error.filename or file}: {error.strerror}"
        if isinstance(error, FileNotFoundError) and error.filename == str(proof_path(file)):
            detail = (
                f"{file} has no .proof file: create it with `bitnexus export --resume`. "
                "For the proof of a statement or a transfer, use `bitnexus proof verify`"
            )
        raise CommandError(detail, ExitCode.INPUT) from error
    return _verdict(file, proved)


def _verdict(file: Path, proved: ProvedExport) -> ExportResult:
    note = "its last block is the genesis"
    if proved.signer is not None:
        note = f"signed by {proved.signer.name}"
    elif proved.sealer is not None:
        note = f"its last block is signed by {proved.sealer.name}"
    return ExportResult.of(
        "export",
        str(file),
        proved.tally,
        note=note,
        lines=proved.lines,
        sealer=None if proved.sealer is None else proved.sealer.name,
        signer=None if proved.signer is None else proved.signer.name,
        head=proved.head,
    )
