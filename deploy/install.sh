#!/usr/bin/env bash
# Installs a host's folder from `quorumlog configure`, and starts its member
#
#     FOLDER/install.sh [USER@]HOST    on that host, by ssh. A USER other than root needs sudo without a password
#     FOLDER/install.sh                on this machine, as root
#
# Run it again to install a renewed certificate, which needs no restart, or after an interruption. It replaces
# only the member's certificate and key: other files that exist are kept, since you may have edited them.
#
# With --replace-settings as the first argument, it also replaces /etc/quorumlog.toml, and restarts the member.
# It prints the differences, and keeps the previous file as /etc/quorumlog.toml.~N~.

set -euo pipefail
umask 077
CDPATH='' cd -- "$(dirname -- "$0")"

die() { echo "install.sh: $*; nothing was changed" >&2 && exit 1; }

option=''
[[ ${1-} != --replace-settings ]] || { option=$1 && shift; }
[[ $# -le 1 && ${1-host} == [!-]* ]] || die "usage: install.sh [--replace-settings] [[USER@]HOST]"
files=(member.key member.crt members-ca.crt store-ca.crt tokens)
for file in quorumlog.toml quorumlog.service "${files[@]}"; do
    [[ -f $file ]] || die "$PWD has no $file: is it a host's folder from \`quorumlog configure\`?"
done

if [[ $# -eq 1 ]]; then
    # shellcheck disable=SC2016 # for the shell of the host
    remote='set -e; folder=$(mktemp -d); trap "rm -rf $folder" EXIT; tar -xf - -C "$folder"; '
    # shellcheck disable=SC2016
    remote+='[ "$(id -u)" = 0 ] || sudo="sudo -n"; $sudo bash "$folder/install.sh"'
    tar -cf - install.sh quorumlog.toml quorumlog.service "${files[@]}" | ssh "$1" "sh -c '$remote $option'"
    exit
fi

[[ $EUID -eq 0 ]] || die "run this as root, or name the host"
program=$(sed -n 's/^ExecStart=\([^ ]*\).*/\1/p' quorumlog.service)
[[ -x $program ]] || die "$program is missing on $HOSTNAME: see \`quorumlog manual install\`"

identity() { grep -E '^(name|initial-cluster-token) *=' "$1" | sort; }
if [[ -e /etc/quorumlog.toml && $(identity /etc/quorumlog.toml) != "$(identity quorumlog.toml)" ]]; then
    die "$HOSTNAME has another member: its /etc/quorumlog.toml differs in name or initial-cluster-token"
fi
# The certificate for a new address would cut off a member that still has the old one.
peer_urls() { grep -E '^initial-advertise-peer-urls *=' "$1"; }
if [[ -z $option && -e /etc/quorumlog.toml && $(peer_urls /etc/quorumlog.toml) != "$(peer_urls quorumlog.toml)" ]]; then
    echo "warning: the member on $HOSTNAME has another peer URL than this folder. To move it, use --replace-settings" >&2
fi
if [[ -e /etc/quorumlog/members-ca.crt && ! -e /etc/quorumlog.toml ]]; then
    cmp -s members-ca.crt /etc/quorumlog/members-ca.crt || die "/etc/quorumlog on $HOSTNAME belongs to another cluster"
fi

# put FILE DIRECTORY MODE : a running member, or a crash, never sees half a file.
put() {
    local target=$2/$1 verb=installed
    if [[ -e $target ]]; then
        ! cmp -s "$1" "$target" || return 0
        if [[ $1 == quorumlog.toml && -n $option ]]; then
            diff "$target" "$1" || true
            cp -pv --force --backup=numbered "$target" "$target"
        elif [[ $1 != member.* ]]; then
            echo "kept $target, which differs from the folder's" && return
        fi
        verb=replaced
    fi
    install -g quorumlog -m "$3" "$1" "$target.partial"
    sync "$target.partial"
    mv -f "$target.partial" "$target"
    sync "$2"
    echo "$verb $target"
}

id quorumlog &>/dev/null || useradd --system --user-group --home-dir /var/lib/quorumlog --shell /bin/false quorumlog
install -d -g quorumlog -m 750 /etc/quorumlog
put quorumlog.toml /etc 640
for file in "${files[@]}"; do
    put "$file" /etc/quorumlog 640
done
put quorumlog.service /etc/systemd/system 644

systemctl daemon-reload
[[ -z $option ]] || systemctl stop quorumlog
# A member counts as started once it serves, and the first one cannot until the others are installed.
systemctl enable --now --no-block quorumlog
echo "the service quorumlog is enabled on $HOSTNAME; \`journalctl -u quorumlog\` there shows its messages"
