# fish completion for bitnexus: bitnexus completion fish | source
function __bitnexus_at
    set -l place
    for one in (commandline -opc)[2..]
        contains -- "$place/$one" @PLACES@; and set place "$place/$one"
    end
    test "$place" = "$argv[1]"
end
@WORDS@
