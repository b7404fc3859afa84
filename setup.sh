#!/usr/bin/env bash
# Creates or updates .venv. `./setup.sh` installs the program, and `./setup.sh dev` also the tools for tests.
# `./setup.sh drivers` adds Patroni and the database drivers that only the slow tests use.
#
# cluster.sh and tests/run call this script, so you need not. It returns within milliseconds if
# pyproject.toml, constraints.txt and the sources to compile have not changed. As root, it installs the Debian
# packages that it needs with apt-get. Otherwise it names the missing packages in one line.
# PYTHON=python3.13 ./setup.sh chooses the interpreter of a new .venv.
set -euo pipefail

top=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd -P)
venv=$top/.venv

say() { printf 'setup: %s\n' "$*" >&2; }
die() { say "$@"; exit 1; }

# debian PACKAGE... : installs them. Returns 1 if it may not, or if that fails.
debian() {
    [[ $EUID -eq 0 ]] && command -v apt-get >/dev/null || return 1
    say "installing Debian packages: $*"
    local out
    if ! out=$({ apt-get update -q && DEBIAN_FRONTEND=noninteractive apt-get install -qy --no-install-recommends "$@"; } 2>&1); then
        printf '%s\n' "$out" | tail -n 20 >&2
        return 1
    fi
}

is_new_enough() { "$1" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null; }
can_make_venv() { "$1" -c 'import ensurepip, venv' 2>/dev/null; }

# Prints the interpreter for a new .venv. It prefers the system's: distributions optimize them, and those that
# pyenv compiles are a quarter slower.
find_python() {
    local candidate found="" known
    known=$(echo {/usr/bin/,}python3.{12,11,13,14} python3)
    for candidate in ${PYTHON:-$known}; do
        command -v "$candidate" >/dev/null && is_new_enough "$candidate" || continue
        found=${found:-$candidate}
        [[ $candidate != /usr/bin/* ]] || can_make_venv "$candidate" || debian "${candidate##*/}-venv" || continue
        if can_make_venv "$candidate"; then
            printf '%s\n' "$candidate"
            return
        fi
    done
    [[ -n $found ]] || die "Python 3.11 or newer is needed; none of ${PYTHON:-python3.11 .. python3.14, python3} is."
    debian "$(basename "$found")-venv" || debian python3-venv || true
    can_make_venv "$found" || die "$found has no venv module: install the Debian package python3-venv."
    printf '%s\n' "$found"
}

python_of_venv() { "$venv/bin/python" -c 'import sys; print("python%d.%d" % sys.version_info[:2])'; }
site_packages() { "$venv/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'; }
has_headers() { "$venv/bin/python" -c 'import os, sys, sysconfig; sys.exit(not os.path.exists(sysconfig.get_path("include") + "/Python.h"))'; }

# plyvel-next, which takes plyvel's place from Python 3.12 on, has good wheels. plyvel has one for x86_64, whose
# compression is compiled without optimization: under load that takes a fifth of the processor time. So pip
# compiles plyvel, with Debian's LevelDB, and only takes the wheel if it cannot.
plyvel_source=()
ensure_plyvel_builds() {
    case $(uname -m):$(python_of_venv) in x86_64:python3.1[2-9] | aarch64:python3.1[2-9]) return ;; esac
    local missing=()
    [[ -e /usr/include/leveldb/db.h || -e /usr/local/include/leveldb/db.h ]] || missing+=(libleveldb-dev)
    command -v g++ >/dev/null || missing+=(g++)
    has_headers || missing+=("$(python_of_venv)-dev")
    if [[ ${#missing[@]} -eq 0 ]] || debian "${missing[@]}"; then
        plyvel_source=(--no-binary plyvel)
        if compgen -G "$venv/lib/*/site-packages/plyvel.libs" >/dev/null; then # it has the wheel
            "$venv/bin/python" -m pip uninstall --quiet --yes plyvel
        fi
    elif [[ $(uname -m) == x86_64 ]]; then
        say "members will take more processor time: plyvel cannot be compiled without the Debian packages" \
            "${missing[*]}. Install them, delete .venv/installed-*, and start again."
    else
        die "plyvel has no wheel for this Python and must be compiled; install the Debian packages: ${missing[*]}"
    fi
}

# ngrpc's compiled part needs nghttp2, a C compiler and Python's headers. Without them, pip leaves it out.
ensure_ngrpc_builds() {
    local missing=()
    [[ -e /usr/include/nghttp2/nghttp2.h || -e /usr/local/include/nghttp2/nghttp2.h ]] || missing+=(libnghttp2-dev)
    command -v cc >/dev/null || missing+=(gcc libc6-dev)
    has_headers || missing+=("$(python_of_venv)-dev")
    [[ ${#missing[@]} -eq 0 ]] || debian "${missing[@]}" ||
        say "calls will be many times slower: ngrpc cannot be compiled without the Debian packages ${missing[*]}." \
            "Install them, delete .venv/installed-*, and start again."
}

# Debian's PostgreSQL creates and starts a database cluster when it is first installed, unless this setting
# forbids it. The tests need only the programs.
debian_postgresql() (
    [[ $EUID -eq 0 ]] && command -v apt-get >/dev/null || return 1
    setting=/etc/postgresql-common/createcluster.d/quorumlog-setup.conf
    trap 'rm -f "$setting"' EXIT
    mkdir -p "${setting%/*}" && echo 'create_main_cluster = false' >"$setting" && debian postgresql
)

# The tests of power cuts record the store's disk operations with strace. Those of partitions cut networks of
# their own with nft. `python -m tests.lab` changes the clocks of members with libfaketime. The tests of the
# coordinator's page run it in chromium, and those of participants start databases of their own. The manual's
# commands, which tests run, include curl.
ensure_tools() {
    local missing=()
    command -v curl >/dev/null || missing+=(curl)
    command -v strace >/dev/null || missing+=(strace)
    command -v nft >/dev/null || missing+=(nftables)
    command -v ip >/dev/null || missing+=(iproute2)
    compgen -G '/usr/lib/*/faketime/libfaketime.so.1' >/dev/null || missing+=(libfaketime)
    command -v chromium >/dev/null || missing+=(chromium)
    [[ -x /usr/sbin/mariadbd ]] || command -v mariadbd >/dev/null || missing+=(mariadb-server-core)
    [[ ${#missing[@]} -eq 0 ]] || debian "${missing[@]}" ||
        say "without the Debian packages ${missing[*]} the tests of power cuts, partitions, databases and the coordinator's page are skipped."
    command -v postgres >/dev/null || compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null || debian_postgresql ||
        say "without the Debian package postgresql the tests on PostgreSQL are skipped."
}

# Identifies an installation by its requirements, sources to compile, interpreter and directory.
fingerprint() {
    (cd "$top" && cat pyproject.toml constraints.txt */*.pyx && "$venv/bin/python" -VV && pwd) | sha256sum | cut -d ' ' -f 1
}

is_current() {
    local group now
    [[ -x $venv/bin/python ]] || return 1
    now=$(fingerprint 2>/dev/null) || return 1
    for group in "$@"; do
        [[ $(cat "$venv/installed-$group" 2>/dev/null) == "$now" ]] && return 0
    done
    return 1
}

ensure_venv() {
    # If a virtual environment was moved, or its interpreter is gone, its scripts do not start.
    if "$venv/bin/python" -c '' 2>/dev/null && grep -qsF "$venv" "$venv/bin/activate"; then
        return
    fi
    # Clearing a linked environment would break the programs of another tree, which may be running.
    [[ ! -L $venv ]] || die "$venv is a link to another environment, and not for this tree: remove the link."
    local python
    python=$(find_python)
    say "making .venv with $("$python" -V)"
    "$python" -m venv --clear "$venv" || die "'$python -m venv' failed; see above."
    # An old pip needs three times as long to choose the packages, but can do it too.
    pip_install --upgrade pip >/dev/null 2>&1 || true
}

# Prints what this package needs, for users or also for its developers.
requirements() {
    "$venv/bin/python" - "$top/pyproject.toml" "$1" <<'PYTHON'
import sys, tomllib

with open(sys.argv[1], "rb") as file:
    project = tomllib.load(file)["project"]
print(*project["dependencies"], *project["optional-dependencies"].get(sys.argv[2], []), sep="\n")
PYTHON
}

pip_install() {
    "$venv/bin/python" -m pip install --quiet --disable-pip-version-check --no-input -c "$top/constraints.txt" "$@"
}

# One process compiles this package and plyvel while another one installs the rest: that saves a third of the
# time.
install_all() {
    local compiling needed
    needed=$(requirements "$1")
    # pip applies --config-settings only to what the command line names, not to lines of a file.
    grep ^plyvel <<<"$needed" |
        pip_install --no-deps "${plyvel_source[@]}" --config-settings editable_mode=compat -e "$top" -r /dev/stdin &
    compiling=$!
    grep -v ^plyvel <<<"$needed" | pip_install -r /dev/stdin || { wait "$compiling"; return 1; }
    wait "$compiling" || return 1
    # The editable installation puts the top of the tree on Python's path, but not the library for services.
    printf '%s\n' "$top/packages/client" >"$(site_packages)/quorumlog-library.pth"
}

install() {
    local group=$1 out
    ensure_venv
    ensure_plyvel_builds
    ensure_ngrpc_builds
    say "installing quorumlog ($group) into .venv; the first time takes up to a minute"
    rm -f "$venv"/installed-*
    if ! out=$(install_all "$group" 2>&1); then
        printf '%s\n' "$out" >&2
        die "pip could not install what pyproject.toml and constraints.txt name; its message is above."
    fi
    fingerprint >"$venv/installed-$group"
}

# mysqlclient must be compiled. If that fails, the other drivers are installed all the same.
install_drivers() {
    local needed
    needed=$(requirements drivers | grep -vxFf <(requirements runtime))
    pip_install --no-index -r /dev/stdin <<<"$needed" 2>/dev/null && return # they are all there
    pkg-config --exists libmariadb || pkg-config --exists mysqlclient || debian libmariadb-dev pkg-config || true
    grep -v ^mysqlclient <<<"$needed" | pip_install -r /dev/stdin
    pip_install -r /dev/stdin <<<"$needed"
}

main() {
    case ${1:-runtime} in
        runtime) set -- runtime dev ;; # either of them is enough
        dev) set -- dev; ensure_tools ;;
        drivers) main dev; install_drivers; return ;;
        *) die "usage: ./setup.sh [dev | drivers]" ;;
    esac
    is_current "$@" && return
    exec 9<"$top"
    flock 9 # if two callers come at once, the second finds the work done
    is_current "$@" || install "$1"
}

main "$@"
