# bash completion for bitnexus: eval "$(bitnexus completion bash)"
_bitnexus() {
    local word=${COMP_WORDS[COMP_CWORD]} place= one commands= options=
    for one in "${COMP_WORDS[@]:1:COMP_CWORD-1}"; do
        case "$place/$one" in
            @PLACES@) place=$place/$one ;;
        esac
    done
    case "$place" in
@WORDS@
    esac
    [[ $word == -* ]] && commands=$options
    case "$place ${COMP_WORDS[COMP_CWORD-1]}" in
@VALUES@
    esac
    COMPREPLY=($(compgen -W "$commands" -- "$word"))
}
complete -o default -F _bitnexus bitnexus
