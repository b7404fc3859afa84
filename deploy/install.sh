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
# A member without data joins the others, or waits for a restore. The exception is its first start: `configure`
# leaves the file first-start, with which this script lets it form the cluster, or restores backup.snap. The
# file counts for a day and once on each host, and is then deleted. --new-cluster lets a member without data form
# an empty cluster at any time.
#
# The folder clients/archive-host is for a machine without a member. Each run replaces the certificate and the
# endpoints there, and restarts the archiver. With --replace-settings, it also accepts a new CA.

set -euo pipefail
umask 077
CDPATH='' cd -- "$(dirname -- "$0")"

die() { echo "install.sh: $*; nothing was changed" >&2 && exit 1; }

option=''
[[ ${1-} != --replace-settings && ${1-} != --new-cluster ]] || { option=$1 && shift; }
[[ $# -le 1 && ${1-host} == [!-]* ]] || die "usage: install.sh [--replace-settings | --new-cluster] [[USER@]HOST]"
if [[ -f quorumlog-archive.service ]]; then
    unit=quorumlog-archive settings=env files=(client.key client.crt members-ca.crt)
else
    unit=quorumlog settings=quorumlog.toml files=(member.key member.crt store-ca.crt tokens members-ca.crt)
fi
for file in $settings $unit.service "${files[@]}"; do
    [[ -f $file ]] || die "$PWD has no $file: is it a host's folder from \`quorumlog configure\`?"
done

# When `configure` ran, in microseconds, and for a restore the number to add to the revision.
configured_us=0 bump='' once=()
if [[ -f first-start && $option != --new-cluster ]]; then
    [[ $(<first-start) =~ ^([1-9][0-9]*)(\ ([0-9]+))?[[:space:]]*$ ]] || die "$PWD/first-start is damaged"
    if (($(date +%s) - BASH_REMATCH[1] / 1000000 < 86400)); then
        configured_us=${BASH_REMATCH[1]} bump=${BASH_REMATCH[3]}
        once=(first-start ${bump:+backup.snap})
        [[ -z $bump || -f backup.snap ]] || die "$PWD has no backup.snap: run \`quorumlog configure --restore\` again"
    else
        echo "warning: first-start is over a day old, so this run neither forms nor restores a cluster" >&2
    fi
fi

use_up_first_start() {
    [[ ! -f first-start ]] || rm -f first-start backup.snap || echo "warning: delete $PWD/first-start yourself" >&2
}

if [[ $# -eq 1 ]]; then
    # shellcheck disable=SC2016 # for the shell of the host
    remote='set -e; folder=$(mktemp -d -p /var/tmp); trap "rm -rf $folder" EXIT; tar -xf - -C "$folder"; '
    # shellcheck disable=SC2016
    remote+='[ "$(id -u)" = 0 ] || sudo="sudo -n"; $sudo bash "$folder/install.sh"'
    tar -cf - install.sh $settings $unit.service "${files[@]}" ${once[@]+"${once[@]}"} | ssh "$1" "sh -c '$remote $option'"
    use_up_first_start
    exit
fi

[[ $EUID -eq 0 ]] || die "run this as root, or name the host"
program=$(sed -n 's/^ExecStart=\([^ ]*\).*/\1/p' $unit.service)
[[ -x $program ]] || die "$program is missing on $HOSTNAME: see \`quorumlog manual install\`"
case $(realpath -m "${program%/*}/python") in
    /home/* | ~root/*) die "the Python of $program is in a home directory, which the unit hides: see \`quorumlog manual installation\`" ;;
esac

python=$(dirname -- "$(realpath -- "$program")")/python3
[[ -x $python ]] || die "$python is missing on $HOSTNAME: see \`quorumlog manual installation\`"

# toml get FILE KEY... : prints these settings, one on each line.
# toml edit FILE [OTHER] : prints FILE without a permission to found a cluster, and with the members of OTHER.
toml() {
    "$python" -I - "$@" <<'END'
import itertools, pathlib, sys, tomllib


def statement(lines, key):
    """Return the slice of the lines that set `key`, or an empty one at the start."""
    for start, end in itertools.combinations(range(len(lines) + 1), 2):
        if lines[start].lstrip().lstrip("'\"").startswith(key):
            try:
                if [*tomllib.loads("".join(lines[start:end]))] == [key]:
                    return slice(start, end)
            except tomllib.TOMLDecodeError:
                pass
    return slice(0, 0)


def read(path):
    try:
        text = pathlib.Path(path).read_bytes().decode("utf-8-sig")
        return text.splitlines(keepends=True), tomllib.loads(text)
    except ValueError as error:
        sys.exit(f"{path}: {error}")


verb, path, *arguments = sys.argv[1:]
lines, settings = read(path)
if verb == "get":
    for value in (settings.get(key, "") for key in arguments):
        print(",".join(value) if isinstance(value, list) else value)
    sys.exit()
for other, _ in map(read, arguments):
    members = "".join(other[statement(other, "initial-cluster")])
    lines[statement(lines, "initial-cluster")] = (members.rstrip() + "\n").splitlines(keepends=True)
if settings.get("initial-cluster-state") != "existing":
    lines[statement(lines, "initial-cluster-state")] = ['initial-cluster-state = "existing"\n']
sys.stdout.buffer.write("".join(lines).encode())
END
}

# The files that are replaced even if they were edited, each between spaces.
replaced=' quorumlog-archive.env '
[[ $option != --replace-settings ]] || replaced+='quorumlog.toml '

# put FILE DIRECTORY MODE : a running process, or a crash, never sees half a file.
put() {
    local name=${1##*/}
    local target=$2/$name verb=installed
    if [[ -e $target ]]; then
        ! cmp -s "$1" "$target" || return 0
        if [[ $replaced == *" $name "* ]]; then
            [[ $name != quorumlog.toml ]] || diff "$target" "$1" || true # the others may have secrets
            cp -pv --force --backup=numbered "$target" "$target"
        elif [[ $name != member.* && $name != client.* && $name != first-start ]]; then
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

identity() { toml get "$1" name initial-cluster-token; }
peer_urls() { toml get "$1" initial-advertise-peer-urls; }
is_same() { [[ $("$1" /etc/quorumlog.toml) == "$("$1" quorumlog.toml)" ]]; }

check_member() {
    local file
    for file in "$PWD/quorumlog.toml" /etc/quorumlog.toml; do
        [[ ! -e $file ]] || toml get "$file" || die "correct that file, which is not valid TOML"
    done
    if [[ ! -e /etc/quorumlog.toml ]]; then
        [[ ! -e /etc/quorumlog-archive.env ]] || die "$HOSTNAME has an archive, which must not share a member's machine"
    elif [[ -n $bump ]] && { is_same identity || is_same peer_urls; }; then
        return
    elif ! is_same identity; then
        die "$HOSTNAME has another member: its /etc/quorumlog.toml differs in name or initial-cluster-token"
    elif [[ $option != --replace-settings ]] && ! is_same peer_urls; then
        # The certificate for a new address would cut off a member that still has the old one.
        echo "warning: the member on $HOSTNAME has another peer URL than this folder. To move it, use --replace-settings" >&2
    fi
}

# Prints the settings to install. A restore keeps what was edited on a host, unless its member has changed.
member_settings() {
    if [[ -n $bump && $option != --replace-settings && -e /etc/quorumlog.toml ]] && is_same identity && is_same peer_urls; then
        toml edit /etc/quorumlog.toml quorumlog.toml
    else
        toml edit quorumlog.toml
    fi
}

# Prints the variables of the archiver's unit.
archiver_variables() {
    # shellcheck disable=SC1091
    (source ./env && echo "QUORUMLOG_ENDPOINTS=$QUORUMLOG_ENDPOINTS")
    printf 'QUORUMLOG_%s=/etc/quorumlog-archive/%s\n' CACERT members-ca.crt CERT client.crt KEY client.key
}

# A copy of the folder may have a first-start that this host has used, or an earlier one.
[[ ! -e /etc/quorumlog/first-start ]] || ((configured_us > $(</etc/quorumlog/first-start))) || configured_us=0 bump=''

if [[ $unit == quorumlog ]]; then
    check_member
elif [[ -e /etc/quorumlog.toml ]]; then
    die "$HOSTNAME has a member, and the archive would be lost with it: choose another machine"
fi
if [[ -e /etc/$unit/members-ca.crt ]] && ! cmp -s members-ca.crt /etc/$unit/members-ca.crt; then
    if [[ -n $bump && $(</etc/$unit/members-ca.crt) != *"$(<members-ca.crt)"* ]]; then
        replaced+='members-ca.crt store-ca.crt tokens '
    elif [[ $unit != quorumlog && $option == --replace-settings ]]; then
        replaced+='members-ca.crt '
    elif [[ ! -e /etc/quorumlog.toml ]]; then
        die "/etc/$unit on $HOSTNAME belongs to another cluster"
    fi
fi

work=$(mktemp -d) is_first_start=''
trap 'rm -rf "$work"' EXIT
if [[ $unit == quorumlog ]]; then
    member_settings >"$work/quorumlog.toml"
    [[ -z $bump ]] || replaced+='quorumlog.toml '
    effective=$work/quorumlog.toml
    [[ $replaced == *' quorumlog.toml '* || ! -e /etc/quorumlog.toml ]] || effective=/etc/quorumlog.toml
    data_dir=$(toml get "$effective" data-dir)
    if [[ $configured_us != 0 || $option == --new-cluster ]]; then
        is_first_start=yes
        [[ $data_dir == /* ]] || die "the settings need an absolute path in data-dir"
    fi
    if [[ $option == --new-cluster && -e $data_dir/identity.json ]]; then
        die "$HOSTNAME has data. For a new cluster, stop the member, and move $data_dir away"
    fi
    if [[ $effective == /etc/quorumlog.toml ]]; then # they are kept, except for a permission to found
        toml edit /etc/quorumlog.toml >"$work/edited"
        if ! cmp -s "$work/edited" /etc/quorumlog.toml; then
            mv "$work/edited" "$work/quorumlog.toml"
            replaced+='quorumlog.toml '
        fi
    fi
fi

id quorumlog &>/dev/null || useradd --system --user-group --home-dir /var/lib/quorumlog --shell /bin/false quorumlog
install -d -g quorumlog -m 750 /etc/$unit
if [[ $unit == quorumlog ]]; then
    put "$work/quorumlog.toml" /etc 640
else
    archiver_variables >"$work/$unit.env"
    put "$work/$unit.env" /etc 600
fi
for file in "${files[@]}"; do
    put "$file" /etc/$unit 640
done
put $unit.service /etc/systemd/system 644

systemctl daemon-reload
[[ -z $option$bump && $unit == quorumlog ]] || systemctl stop $unit
if [[ -n $is_first_start ]]; then
    install -d -o quorumlog -g quorumlog -m 700 "$data_dir"
    if [[ -n $bump ]]; then
        "$program" snapshot restore backup.snap --config-file /etc/quorumlog.toml --bump-revision "$bump" --replace
    elif [[ ! -e $data_dir/identity.json ]]; then
        install -o quorumlog -g quorumlog -m 600 /dev/null "$data_dir/new-cluster"
        sync "$data_dir"
    fi
    if [[ $configured_us != 0 ]]; then
        echo "$configured_us" >"$work/first-start"
        put "$work/first-start" /etc/quorumlog 640
    fi
fi
# Without --no-block, a unit of Type=notify would wait for the other members.
systemctl enable --now --no-block $unit
use_up_first_start
echo "the service $unit is enabled on $HOSTNAME; \`journalctl -u $unit\` there shows its messages"
