"""Keeps the evidence of a halt: its saved alarm, and the open file of a deleted chain."""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from bitnexus.consensus.alarms import HALTING_CODES, Alarm, AlarmCode
from bitnexus.node.runtime.loop import MemberLoop
from bitnexus.node.system.files.saved_alarms import load_alarms, save_alarm
from bitnexus.node.system.log import get_logger
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import StorageFailedError, StoreReplacedError

RETRY_S: Final = 1.0

_log = get_logger("node")


class HaltGuard:
    """Saves the alarm of a halt. Its file operations block a loop that has left consensus."""

    def __init__(self, data_dir: Path, chain: ChainStore, loop: MemberLoop) -> None:
        """Halt the node again if it has a saved alarm. Raises OSError."""
        self._data_dir = data_dir
        self._chain = chain
        self._loop = loop
        self._unsaved: Alarm | None = None
        self._save_error = ""
        self.saved = load_alarms(data_dir)
        """The alarms that were saved before the start."""
        loop.on_halted = self._note_halt
        for alarm in self.saved:
            if alarm.code in HALTING_CODES:
                loop.halt(alarm)

    @property
    def alarm(self) -> Alarm | None:
        """The alarm for a halt that a restart would forget, or None."""
        if self._unsaved is None:
            return None
        return AlarmCode.DISKFAULT.alarm(
            f"the alarm {self._unsaved.code} cannot be saved "
            f"({self._save_error}), so a restart would forget it. The node retries every second"
        )

    async def run(self) -> NoReturn:
        """Retry a failed save until cancelled, and once more at that time."""
        try:
            while True:
                await asyncio.sleep(RETRY_S)
                self._save()
        finally:
            self._save()

    def absorbs(self, error: BaseException) -> bool:
        """Return True if the node must stay halted instead of stopping because of `error`.

        A stop would close the only copy of a deleted chain, or forget an unsaved alarm. If a whole
        directory is deleted, the index or another file often fails before the chain does.
        """
        lost = self._lost_chain()
        if lost is None and self._unsaved is None:
            return False
        _log.error("halted_node_keeps_running", error=str(error))
        if lost is not None:
            self._loop.halt(alarm := AlarmCode.CORRUPT.alarm(str(lost)))
            self._note_halt(alarm)  # the error may have stopped the loop
        return True

    def _lost_chain(self) -> StoreReplacedError | None:
        try:
            with suppress(StorageFailedError):
                self._chain.check_file()
        except StoreReplacedError as error:
            return error
        return None

    def _note_halt(self, alarm: Alarm) -> None:
        self._unsaved = self._unsaved or alarm
        self._save()

    def _save(self) -> None:
        if self._unsaved is None:
            return
        try:
            save_alarm(self._data_dir, self._unsaved)
        except OSError as error:
            if not self._save_error:
                _log.error("alarm_not_saved", alarm=self._unsaved.text, error=str(error))
            self._save_error = str(error)
        else:
            self._unsaved = None
