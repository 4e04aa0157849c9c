# hafwd's drop-in makes wg-quick read this file first (ADR 0078).
#
# wg refuses a whole file while one Endpoint's name does not resolve, and the start then fails or
# hangs. In that case the file is loaded without the names, and hafwd sets those endpoints later.
#
# wg-quick also starts one `ip route show` for each address of each peer, which is too slow for
# hundreds of them. The users of hosts.yaml are in the tunnel's own networks, and need no route.
unset BASH_ENV

wg() {
    if [[ ${FUNCNAME[1]} == cmd_up && $3 == allowed-ips && ${TABLE:-auto} == auto ]]; then
        local users='/^# BEGIN users of hosts.yaml/,/^# END users of hosts.yaml/'
        command wg "$@" | grep -vFf <(sed -En "$users s/^PublicKey = (\S{44}).*/\1/p" "$CONFIG_FILE")
        return 0
    fi
    case $1 in
    setconf | addconf | syncconf) ;;
    *) command wg "$@"; return ;;
    esac
    local text
    local endpoint='^\s*Endpoint\s*='
    local address='\s*([0-9.]+|\[?[0-9a-f]*:[0-9a-f:.]*(%[^]]+)?\]?)\s*:\s*[0-9]+\s*(#.*)?$'
    text=$(cat -- "$3") || return
    if [[ -z $hafw_has_no_names ]]; then
        WG_ENDPOINT_RESOLUTION_RETRIES=0 timeout 2 wg "$1" "$2" <(printf '%s\n' "$text") && return
        hafw_has_no_names=1
    fi
    command wg "$1" "$2" <(printf '%s\n' "$text" | sed -E "/$endpoint$address/Ib; /$endpoint/Id")
}
