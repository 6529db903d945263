#compdef bitnexus
# zsh completion for bitnexus: eval "$(bitnexus completion zsh)", after compinit
_bitnexus() {
    local place= one
    local -a commands options
    for one in "${(@)words[2,CURRENT-1]}"; do
        case "$place/$one" in
            @PLACES@) place=$place/$one ;;
        esac
    done
    case "$place" in
@WORDS@
    esac
    case "$place ${words[CURRENT-1]}" in
@VALUES@
    esac
    if [[ $PREFIX == -* ]]; then
        _describe -o option options
    elif (( $#commands )); then
        _describe command commands
    else
        _files
    fi
}
if [[ $funcstack[1] == _bitnexus ]]; then _bitnexus "$@"; else compdef _bitnexus bitnexus; fi
