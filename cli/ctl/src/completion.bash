# shellcheck shell=bash
# Completion for kontiki. The program computes the candidates.
_kontiki() {
    local program=${COMP_WORDS[0]} words=() word previous=
    [[ $program == */* && -x $program ]] || program=kontiki
    # Bash splits a word at = and :, so join the parts.
    for word in "${COMP_WORDS[@]:0:COMP_CWORD+1}"; do
        if [[ $word == [=:] || ( $previous == [=:] && -n $word ) ]]; then
            words[-1]+=$word
        else
            words+=("$word")
        fi
        previous=$word
    done
    mapfile -t COMPREPLY < <(KONTIKI_COMPLETE=bash _CLAP_COMPLETE_INDEX=$((${#words[@]} - 1)) "$program" -- "${words[@]}" 2>/dev/null)
    # Bash replaces only the last part.
    local current=${words[-1]}
    COMPREPLY=("${COMPREPLY[@]#"${current%"${current##*[=:]}"}"}")
    if [[ ${COMPREPLY[0]-} == *[/=] ]]; then
        compopt -o nospace 2>/dev/null
    fi
    return 0
}
complete -F _kontiki -o bashdefault -o default kontiki
