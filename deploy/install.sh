#!/usr/bin/env bash
# Installs a host's folder from `quorumlog configure`, and starts its member or the continuous backup
#
#     FOLDER/install.sh [USER@]HOST    on that host, by ssh. A USER other than root needs sudo without a password
#     FOLDER/install.sh                on this machine, as root
#
# Run it again to install a renewed certificate, which needs no restart, or after an interruption. It replaces
# only the member's certificate and key: other files that exist are kept, since you may have edited them.
#
# With --replace-settings as the first argument, it also replaces /etc/quorumlog.toml, and restarts the member.
# It prints the differences, and keeps the previous file as /etc/quorumlog.toml.~N~.
#
# The folder clients/archive-host is for a machine without a member. Each run replaces the certificate and the
# endpoints there, and restarts the archiver.

set -euo pipefail
umask 077
CDPATH='' cd -- "$(dirname -- "$0")"

die() { echo "install.sh: $*; nothing was changed" >&2 && exit 1; }

option=''
[[ ${1-} != --replace-settings ]] || { option=$1 && shift; }
[[ $# -le 1 && ${1-host} == [!-]* ]] || die "usage: install.sh [--replace-settings] [[USER@]HOST]"
if [[ -f quorumlog-archive.service ]]; then
    unit=quorumlog-archive settings=env files=(client.key client.crt members-ca.crt)
else
    unit=quorumlog settings=quorumlog.toml files=(member.key member.crt members-ca.crt store-ca.crt tokens)
fi
for file in $settings $unit.service "${files[@]}"; do
    [[ -f $file ]] || die "$PWD has no $file: is it a host's folder from \`quorumlog configure\`?"
done

if [[ $# -eq 1 ]]; then
    # shellcheck disable=SC2016 # for the shell of the host
    remote='set -e; folder=$(mktemp -d); trap "rm -rf $folder" EXIT; tar -xf - -C "$folder"; '
    # shellcheck disable=SC2016
    remote+='[ "$(id -u)" = 0 ] || sudo="sudo -n"; $sudo bash "$folder/install.sh"'
    tar -cf - install.sh $settings $unit.service "${files[@]}" | ssh "$1" "sh -c '$remote $option'"
    exit
fi

[[ $EUID -eq 0 ]] || die "run this as root, or name the host"
program=$(sed -n 's/^ExecStart=\([^ ]*\).*/\1/p' $unit.service)
[[ -x $program ]] || die "$program is missing on $HOSTNAME: see \`quorumlog manual install\`"
case $(realpath -m "${program%/*}/python") in
    /home/* | ~root/*) die "the Python of $program is in a home directory, which the unit hides: see \`quorumlog manual installation\`" ;;
esac

# put FILE DIRECTORY MODE : a running process, or a crash, never sees half a file.
put() {
    local name=${1##*/}
    local target=$2/$name verb=installed
    if [[ -e $target ]]; then
        ! cmp -s "$1" "$target" || return 0
        if [[ $name == quorumlog.toml && -n $option ]]; then
            diff "$target" "$1" || true
            cp -pv --force --backup=numbered "$target" "$target"
        elif [[ $name == *.env ]]; then # without a diff: it may have a password
            cp -pv --force --backup=numbered "$target" "$target"
        elif [[ $name != member.* && $name != client.* ]]; then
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

identity() { grep -E '^(name|initial-cluster-token) *=' "$1" | sort; }
peer_urls() { grep -E '^initial-advertise-peer-urls *=' "$1"; }

check_member() {
    if [[ ! -e /etc/quorumlog.toml ]]; then
        [[ ! -e /etc/quorumlog-archive.env ]] || die "$HOSTNAME has an archive, which must not share a member's machine"
    elif [[ $(identity /etc/quorumlog.toml) != "$(identity quorumlog.toml)" ]]; then
        die "$HOSTNAME has another member: its /etc/quorumlog.toml differs in name or initial-cluster-token"
    elif [[ -z $option && $(peer_urls /etc/quorumlog.toml) != "$(peer_urls quorumlog.toml)" ]]; then
        # The certificate for a new address would cut off a member that still has the old one.
        echo "warning: the member on $HOSTNAME has another peer URL than this folder. To move it, use --replace-settings" >&2
    fi
}

# Prints the variables of the archiver's unit.
archiver_variables() {
    # shellcheck disable=SC1091
    (source ./env && echo "QUORUMLOG_ENDPOINTS=$QUORUMLOG_ENDPOINTS")
    printf 'QUORUMLOG_%s=/etc/quorumlog-archive/%s\n' CACERT members-ca.crt CERT client.crt KEY client.key
}

if [[ $unit == quorumlog ]]; then
    check_member
elif [[ -e /etc/quorumlog.toml ]]; then
    die "$HOSTNAME has a member, and the archive would be lost with it: choose another machine"
fi
if [[ -e /etc/$unit/members-ca.crt && ! -e /etc/quorumlog.toml ]]; then
    cmp -s members-ca.crt /etc/$unit/members-ca.crt || die "/etc/$unit on $HOSTNAME belongs to another cluster"
fi

id quorumlog &>/dev/null || useradd --system --user-group --home-dir /var/lib/quorumlog --shell /bin/false quorumlog
install -d -g quorumlog -m 750 /etc/$unit
if [[ $unit == quorumlog ]]; then
    put quorumlog.toml /etc 640
else
    archiver_variables >/etc/$unit/$unit.env
    put /etc/$unit/$unit.env /etc 600
    rm /etc/$unit/$unit.env
fi
for file in "${files[@]}"; do
    put "$file" /etc/$unit 640
done
put $unit.service /etc/systemd/system 644

systemctl daemon-reload
[[ -z $option && $unit == quorumlog ]] || systemctl stop $unit
# A member counts as started once it serves, and the first one cannot until the others are installed.
systemctl enable --now --no-block $unit
echo "the service $unit is enabled on $HOSTNAME; \`journalctl -u $unit\` there shows its messages"
