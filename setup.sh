#!/usr/bin/env bash
# Creates or updates .venv. `./setup.sh` installs the program, and `./setup.sh dev` also the tools for tests.
# With `--only-python` it leaves out Debian's: browser, databases and network tools. To get only some of these,
# name them: `./setup.sh dev browser sql fault-tools curl`.
# `./setup.sh drivers` adds Patroni and the database drivers that only the slow tests use.
#
# cluster.sh and tests/run call this script, so you need not. It returns at once if .venv is up to date. It also
# takes over a .venv that uv has made. As root, it installs the Debian packages that it needs with apt-get.
# Otherwise it names the missing packages in one line.
# PYTHON=python3.13 ./setup.sh chooses the interpreter of a new .venv.
#
# macOS has bash 3.2, and neither flock nor the GNU tools. In that bash, `set -u` refuses an empty array.
set -euo pipefail

top=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd -P)
venv=$top/.venv

say() { printf 'setup: %s\n' "$*" >&2; }
die() { say "$@"; exit 1; }
usage() { die "usage: ./setup.sh [dev [--only-python | {browser,sql,fault-tools,curl}...] | drivers]"; }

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

is_macos() { [[ $(uname -s) == Darwin ]]; }
can_make_venv() { "$1" -c 'import ensurepip, venv' 2>/dev/null; }

# Prints the interpreters that would do for a new .venv, the best first. That is the user's python3, except
# for pyenv's, which is a quarter slower than the system's: distributions optimize theirs.
pythons() {
    local candidate oldest=11 newest=14
    ! is_macos || oldest=12 # plyvel has no wheels for macOS, and plyvel-next none for Python 3.11
    if [[ -n ${PYTHON:-} ]]; then
        set -- "$PYTHON"
        newest=99
    else
        set -- {/usr/bin/,}python3.{12,11,13,14} python3
        [[ $(command -v python3) == */shims/* ]] || set -- python3 "$@"
    fi
    for candidate in "$@"; do
        if "$candidate" -c "import sys; sys.exit(not (3, $oldest) <= sys.version_info[:2] <= (3, $newest))" 2>/dev/null; then
            command -v "$candidate" 2>/dev/null || return 0 # the reader has made its choice
        fi
    done
}

no_python() {
    local oldest=3.11
    ! is_macos || oldest=3.12
    die "Python $oldest to 3.14 is needed, and ${PYTHON:-none on the PATH} is${PYTHON:+ not}. Name one with PYTHON=/path/to/python."
}

# Prints the interpreter for a new .venv.
find_python() {
    local candidate found=""
    while IFS= read -r candidate; do
        found=$candidate
        if can_make_venv "$candidate" ||
            { [[ $candidate == /usr/bin/* ]] && debian "${candidate##*/}-venv" </dev/null && can_make_venv "$candidate"; }; then
            printf '%s\n' "$candidate"
            return
        fi
    done < <(pythons)
    [[ -n $found ]] || no_python
    debian python3-venv && can_make_venv "$found" || die "$found has no venv module: install the Debian package python3-venv."
    printf '%s\n' "$found"
}

python_of_venv() { "$venv/bin/python" -c 'import sys; print("python%d.%d" % sys.version_info[:2])'; }
site_packages() { "$venv/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'; }
has_headers() { "$venv/bin/python" -c 'import os, sys, sysconfig; sys.exit(not os.path.exists(sysconfig.get_path("include") + "/Python.h"))'; }

# plyvel-next, which takes plyvel's place from Python 3.12 on, has good wheels. plyvel has one for x86_64, whose
# compression is compiled without optimization: under load that takes a fifth of the processor time. So pip
# compiles plyvel, with Debian's LevelDB, and only takes the wheel if it cannot.
plyvel_options=""
ensure_plyvel_builds() {
    case $(uname -m):$(python_of_venv) in x86_64:python3.1[2-9] | aarch64:python3.1[2-9] | arm64:python3.1[2-9]) return ;; esac
    ! is_macos || die "on macOS, Python 3.12 or newer is needed: delete .venv, and start again."
    local missing=()
    [[ -e /usr/include/leveldb/db.h || -e /usr/local/include/leveldb/db.h ]] || missing+=(libleveldb-dev)
    command -v g++ >/dev/null || missing+=(g++)
    has_headers || missing+=("$(python_of_venv)-dev")
    if [[ ${#missing[@]} -eq 0 ]] || debian "${missing[@]}"; then
        plyvel_options=--no-binary=plyvel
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

has_nghttp2() {
    [[ -e /usr/include/nghttp2/nghttp2.h || -e /usr/local/include/nghttp2/nghttp2.h ]] ||
        { is_macos && [[ -e ${HOMEBREW_PREFIX:-/opt/homebrew}/include/nghttp2/nghttp2.h ]]; }
}

# Prints the Debian packages that the compiled modules need, and that are missing.
missing_build_packages() {
    local lacking=""
    has_nghttp2 || lacking+=" libnghttp2-dev"
    command -v cc >/dev/null || lacking+=" gcc libc6-dev"
    has_headers || lacking+=" $(python_of_venv)-dev"
    printf '%s' "${lacking# }"
}

# pip leaves out the modules that it cannot compile, without a word.
warn_if_uncompiled() {
    grep -q ^uncompiled "$1" || return 0
    local lacking remedy
    lacking=$(missing_build_packages)
    if is_macos; then
        remedy="Run \`xcode-select --install\` and \`brew install libnghttp2\`, and start again."
    elif [[ -n $lacking ]]; then
        remedy="Install the Debian packages $lacking, and start again."
    else
        remedy="\`.venv/bin/pip wheel -v --no-deps -w build .\` shows why. Then delete .venv/installed-*, and start again."
    fi
    say "requests will be many times slower, since not all modules could be compiled. $remedy"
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
    local missing=() group
    [[ $# -gt 0 ]] || set -- browser sql fault-tools
    command -v curl >/dev/null || missing+=(curl)
    for group in "$@"; do
        case $group in
            curl) ;;
            browser) command -v chromium >/dev/null || missing+=(chromium) ;;
            sql) [[ -x /usr/sbin/mariadbd ]] || command -v mariadbd >/dev/null || missing+=(mariadb-server-core) ;;
            fault-tools)
                command -v strace >/dev/null || missing+=(strace)
                command -v nft >/dev/null || missing+=(nftables)
                command -v ip >/dev/null || missing+=(iproute2)
                compgen -G '/usr/lib/*/faketime/libfaketime.so.1' >/dev/null || missing+=(libfaketime)
                ;;
            *) usage ;;
        esac
    done
    [[ ${#missing[@]} -eq 0 ]] || debian "${missing[@]}" ||
        say "without the Debian packages ${missing[*]} the tests that need them are skipped."
    [[ " $* " == *" sql "* ]] || return 0
    command -v postgres >/dev/null || compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null || debian_postgresql ||
        say "without the Debian package postgresql the tests on PostgreSQL are skipped."
}

# Prints facts about the installation, one on each line. .venv/installed-GROUP has those from the time of the
# installation, which is current while they all still hold. So you may add packages, and `uv sync`, which removes
# some, is noticed.
facts() {
    local found
    found=$(facts_from_python) || return
    printf '%s\n' "$found"
    [[ $found != *uncompiled* ]] || echo "uncompiled by ${CC:-cc}, for lack of: $(missing_build_packages)"
}

facts_from_python() {
    "$venv/bin/python" -I - "$top" <<'PYTHON'
import hashlib, pathlib, sys, sysconfig, tomllib

def digest(*parts):
    return hashlib.sha256(repr(parts).encode()).hexdigest()

top = pathlib.Path(sys.argv[1])
settings = tomllib.loads((top / "pyproject.toml").read_text("utf-8"))
settings["tool"] = settings["tool"]["setuptools"]  # the settings of other tools do not affect the build
folders = "ngrpc", "raft", "kvstore"
sources = sorted(path for folder in folders for path in top.glob(f"{folder}/**/*.pyx"))
includes = sorted(path for folder in folders for path in top.glob(f"{folder}/**/*.pxi"))
inputs = [top / "setup.py", *sources, *includes]
print("built", digest(top, sys.version, settings, *(path.read_bytes() for path in inputs)))
for source in sources:
    is_compiled = source.with_suffix(sysconfig.get_config_var("EXT_SUFFIX")).exists()
    print("compiled" if is_compiled else "uncompiled", source.name)
print("constraints", digest((top / "constraints.txt").read_bytes()))
for record in pathlib.Path(sysconfig.get_path("purelib")).glob("*.dist-info"):
    print("package", record.stem.rpartition("-")[0].lower())
PYTHON
}

# all_hold FACTS : whether there are some, and all of them are still true.
all_hold() {
    local now
    [[ -n $1 ]] && now=$(facts 2>/dev/null) && ! grep -qvxF -e "$now" <<<"$1"
}

is_current() {
    local group
    for group in "$@"; do
        all_hold "$(cat "$venv/installed-$group" 2>/dev/null)" && return
    done
    return 1
}

# Whether this package itself is current, and need not be compiled again.
is_built() { all_hold "$(grep -hsE '^(built|compiled|uncompiled|package quorumlog$)' "$venv"/installed-*)"; }

# If a virtual environment was moved, or its interpreter is gone, its scripts do not start.
has_venv() { "$venv/bin/python" -c '' 2>/dev/null && grep -qsF "$venv" "$venv/bin/activate"; }

# The environments of uv have no pip, and Debian's Python has ensurepip only with python3-venv.
add_pip() {
    "$venv/bin/python" -m ensurepip --default-pip || uv pip install --python "$venv/bin/python" pip
}

ensure_venv() {
    if has_venv && [[ -x $venv/bin/pip ]]; then
        return
    elif ! { has_venv && add_pip >/dev/null 2>&1; }; then
        # Clearing a linked environment would break the programs of another tree, which may be running.
        [[ ! -L $venv ]] || die "$venv is a link to another environment, and not for this tree: remove the link."
        local python
        python=$(find_python)
        say "making .venv with $("$python" -V) from $python$([[ -n ${PYTHON:-} ]] || echo '; PYTHON=... chooses another')"
        "$python" -m venv --clear "$venv" || die "'$python -m venv' failed; see above."
    fi
    # An old pip needs three times as long to choose the packages, but can do it too.
    pip_install --upgrade pip >/dev/null 2>&1 || true
}

warn_of_another_python() {
    [[ -n ${PYTHON:-} ]] && has_venv && [[ $("$PYTHON" -V 2>/dev/null) != "$("$venv/bin/python" -V)" ]] || return 0
    say "PYTHON has no effect, since .venv exists, with $("$venv/bin/python" -V). Delete it to change that."
}

# Waits until no other call installs anything. The lock belongs to descriptor 9, so it outlasts the interpreter.
lock() {
    local python=$venv/bin/python
    has_venv || IFS= read -r python < <(pythons) || no_python
    exec 9<"$top"
    "$python" -c 'import fcntl; fcntl.flock(9, fcntl.LOCK_EX)'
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

# task WHAT COMMAND... : runs the command, and reports on descriptor 3 that it is done.
task() {
    "${@:2}" && say "  $1 ($SECONDS s)" 2>&3
}

# install_all GROUP IS_STALE : compiles plyvel, compiles this package if it is stale, and installs the other
# packages, all at the same time.
install_all() {
    local needed job jobs=() status=0
    needed=$(requirements "$1")
    if $2; then
        task "compiled quorumlog" pip_install --no-deps --config-settings editable_mode=compat -e "$top" &
        jobs+=($!)
    fi
    grep ^plyvel <<<"$needed" | task "installed LevelDB" pip_install --no-deps ${plyvel_options:+"$plyvel_options"} -r /dev/stdin &
    jobs+=($!)
    grep -v ^plyvel <<<"$needed" | task "installed the Python packages" pip_install -r /dev/stdin || status=1
    for job in "${jobs[@]}"; do wait "$job" || status=1; done
    [[ $status -eq 0 ]] || return 1
    # The editable installation puts the top of the tree on Python's path, but not the library for services.
    printf '%s\n' "$top/packages/client" >"$(site_packages)/quorumlog-library.pth"
}

install() {
    local group=$1 lacking out is_stale=true
    ensure_venv
    ensure_plyvel_builds
    lacking=$(missing_build_packages)
    # shellcheck disable=SC2086 # these are several words
    [[ -z $lacking ]] || debian $lacking || true
    ! is_built || is_stale=false
    say "installing quorumlog ($group) into .venv; the first time takes up to a minute"
    rm -f "$venv"/installed-*
    exec 3>&2
    if ! out=$(install_all "$group" "$is_stale" 2>&1); then
        printf '%s\n' "$out" >&2
        die "pip could not install what pyproject.toml and constraints.txt name; its message is above."
    fi
    facts >"$venv/installed-$group"
    warn_if_uncompiled "$venv/installed-$group"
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
    case $1 in
        runtime) set -- runtime dev ;; # either of them is enough
        dev) [[ ${2:-} == --only-python ]] || ensure_tools "${@:2}"; set -- dev ;;
        drivers) main dev --only-python; install_drivers; return ;;
        *) usage ;;
    esac
    warn_of_another_python
    is_current "$@" && return
    lock # if two callers come at once, the second finds the work done
    is_current "$@" || install "$1"
}

main "${@:-runtime}"
