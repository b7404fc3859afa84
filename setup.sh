#!/usr/bin/env bash
# Creates or updates .venv. `./setup.sh` installs the program, and `./setup.sh dev` also the tools for tests.
# Those include the system packages that tests/install-servers calls browser, sql, fault-tools and curl. Name some
# to get only these, or add `--only-python` for none. `./setup.sh drivers` is `tests/install-servers drivers`.
#
# cluster.sh and tests/run call this script, so you need not. It returns at once if .venv is up to date. It also
# takes over a .venv that uv has made. tools/build-tools.sh provides the compilers, with or without root.
# A new .venv gets the Python that .python-version names, if there is one. PYTHON=python3.15 ./setup.sh chooses another.
#
# Read it from `main`, at the end. Each installation records its `facts`, and the next call compares them. If one no
# longer holds, `install` runs pip again, but compiles this package only if its sources have changed.
#
# macOS has bash 3.2, and neither flock nor the GNU tools. In that bash, `set -u` refuses an empty array.
set -euo pipefail

top=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd -P)
venv=$top/.venv

say() { printf 'setup: %s\n' "$*" >&2; }
die() { say "$@"; exit 1; }
usage() { die "usage: ./setup.sh [dev [--only-python | {browser,sql,fault-tools,curl}...] | drivers]"; }
debian() { "$top/tools/debian-packages" install "$@"; }
is_macos() { [[ $(uname -s) == Darwin ]]; }
can_make_venv() { "$1" -c 'import ensurepip, venv' 2>/dev/null; }

source "$top/tools/build-tools.sh"

# The minor versions of Python 3 that will do. Every dependency has wheels up to $newest_with_wheels.
oldest=14 newest_with_wheels=14 newest=15
! is_macos || newest=$newest_with_wheels # only plyvel-next has wheels for macOS
preferred=$(<"$top/.python-version")

# is_python PROGRAM CONDITION : whether it is a Python 3 whose `minor` and `sys` meet the condition.
is_python() { "$1" -c "import sys; major, minor = sys.version_info[:2]; sys.exit(not (major == 3 and $2))" 2>/dev/null; }
is_supported() { is_python "$1" "$oldest <= minor <= $newest"; }
has_wheels() { is_python "$1" "$oldest <= minor <= $newest_with_wheels and 't' not in sys.abiflags"; } # t: no GIL
is_preferred() { is_python "$1" "$oldest <= minor <= $newest and f'3.{minor}{sys.abiflags}' == '$preferred'"; }

# Prints the interpreters that would do for a new .venv, the best first: those of the preferred version, and
# among them the user's python3. pyenv's comes last, since it is a quarter slower than the optimized builds of
# distributions and of uv. What uv has installed need not be on the PATH.
pythons() {
    local candidate is_suitable
    if [[ -n ${PYTHON:-} ]]; then
        set -- "$PYTHON"
    else
        set -- /usr/bin/python3.{14,15} "$(uv python find --system --no-project "$preferred" 2>/dev/null)" python3.{14,15} python3
        [[ $(command -v python3) == */shims/* ]] || set -- python3 "$@"
    fi
    for is_suitable in is_preferred is_supported; do
        for candidate in "$@"; do
            if "$is_suitable" "$candidate"; then
                command -v "$candidate" 2>/dev/null || return 0 # the reader has made its choice
            fi
        done
    done
}

no_python() {
    local versions="3.$oldest to 3.$newest"
    ((oldest < newest)) || versions=3.$oldest
    die "Python $versions is needed, and ${PYTHON:-none on the PATH} is${PYTHON:+ not}." \
        "Get it with uv (https://docs.astral.sh/uv/): run \`uv python install 3.$newest_with_wheels\`, and start again." \
        "Or name one with PYTHON=/path/to/python."
}

# Prints the interpreter for a new .venv.
find_python() {
    local candidate found=""
    while IFS= read -r candidate; do
        found=$candidate
        if can_make_venv "$candidate" ||
            { [[ $candidate == /usr/bin/* ]] && debian "${candidate##*/}-venv" && can_make_venv "$candidate"; }; then
            printf '%s\n' "$candidate"
            return
        fi
    done < <(pythons)
    [[ -n $found ]] || no_python
    debian python3-venv && can_make_venv "$found" || die "$found has no venv module. Run \`sudo apt-get install python3-venv\`."
    printf '%s\n' "$found"
}

site_packages() { "$venv/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'; }

# plyvel-next has wheels for two kinds of processor. plyvel, which takes its place on Python 3.15, has none.
must_compile_plyvel() {
    case $(uname -m) in x86_64 | aarch64 | arm64) ! has_wheels "$venv/bin/python" || return 1 ;; esac
    ! "$venv/bin/python" -c 'import plyvel' 2>/dev/null
}

# warn_of_missing_modules ADVICE...
warn_of_missing_modules() { say "warning: without its compiled modules, quorumlog is many times slower. $*"; }

# explain_failure OUTPUT : says what to do after pip has failed with this output.
explain_failure() {
    local line needs pattern='^╰─> ([A-Za-z][A-Za-z0-9._, -]*)$' # how pip names what it could not build
    while IFS= read -r line; do
        [[ $line =~ $pattern && ${BASH_REMATCH[1]} != quorumlog && ${BASH_REMATCH[1]} != See* ]] || continue
        case ${BASH_REMATCH[1]} in
            plyvel*) needs="a C++ compiler and LevelDB's headers (Debian: g++ libleveldb-dev)" ;;
            orjson | bcrypt | cryptography | pydantic?core) needs="a current Rust (https://rustup.rs)" ;;
            *) needs="what pip's message above names" ;;
        esac
        say "${BASH_REMATCH[1]} has no wheel for $("$venv/bin/python" -V) on this system, and pip could not compile it." \
            "Install $needs, and start again."
    done <<<"$1"
    if [[ -z ${needs:-} ]]; then
        say "pip could not install what pyproject.toml and constraints.txt name; its message is above."
    elif ! has_wheels "$venv/bin/python"; then
        say "or use a Python that has all wheels: run \`uv python install 3.$newest_with_wheels\`, delete .venv, and start again."
    fi
}

# Prints facts about the installation, one on each line. .venv/installed-GROUP has those from the time of the
# installation, which is current while they all still hold. So you may add packages, and `uv sync`, which removes
# some, is noticed.
facts() {
    local found
    found=$(facts_from_python) || return
    printf '%s\n' "$found"
    [[ $found != *uncompiled* ]] || echo "uncompiled by ${CC:-cc}, $(can_compile_modules && echo with || echo without) the headers"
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
    local recorded=$1 now
    [[ -n $recorded ]] && now=$(facts 2>/dev/null) && ! grep -qvxF -e "$now" <<<"$recorded"
}

# Whether a group of packages is installed and up to date. The group dev includes runtime.
is_current() {
    local group
    for group in "$1" dev; do
        all_hold "$(cat "$venv/installed-$group" 2>/dev/null)" && return
    done
    return 1
}

# Whether this package itself is current, and need not be compiled again.
is_built() { all_hold "$(grep -hsE '^(built|compiled|uncompiled|package quorumlog$)' "$venv"/installed-*)"; }

# A virtual environment is of no use if it was moved, or if its interpreter is gone or not supported.
has_venv() { is_supported "$venv/bin/python" && grep -qsF "$venv" "$venv/bin/activate"; }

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

# Installs plyvel, this package if it is stale, and the other packages of the group, all at the same time.
install_all() {
    local group=$1 is_stale=$2 needed job jobs=() lazily="" status=0
    needed=$(requirements "$group")
    if $is_stale; then
        task "installed quorumlog" pip_install --no-deps --config-settings editable_mode=compat -e "$top" &
        jobs+=($!)
    fi
    # What pip builds may name libraries in .venv, so it must not reach other environments through pip's cache.
    grep ^plyvel <<<"$needed" | task "installed LevelDB" pip_install --no-deps ${tools:+--no-cache-dir} -r /dev/stdin &
    jobs+=($!)
    # The tools for tests have thousands of modules that nothing imports. Python compiles the others when it needs them.
    [[ $group == runtime ]] || lazily=--no-compile
    grep -v ^plyvel <<<"$needed" | task "installed the Python packages" pip_install $lazily -r /dev/stdin || status=1
    for job in "${jobs[@]}"; do wait "$job" || status=1; done
    [[ $status -eq 0 ]] || return 1
    # The editable installation puts the top of the tree on Python's path, but not the library for services.
    printf '%s\n' "$top/packages/client" >"$(site_packages)/quorumlog-library.pth"
}

# Gets the build tools, and installs everything. It is a subshell, so that their settings end with it.
build() (
    group=$1 is_stale=$2 packages="" out=""
    if $is_stale && ! can_compile_modules; then packages="gcc libc6-dev libnghttp2-dev"; fi
    if must_compile_plyvel && ! can_compile_plyvel; then packages+=" g++ libleveldb-dev"; fi
    # shellcheck disable=SC2086 # these are several words
    if [[ -n $packages ]]; then get_build_tools $packages; fi
    if $is_stale && ! can_compile_modules; then
        warn_of_missing_modules "They cannot be built here. $(build_tools_advice) Then start again."
    fi
    say "installing quorumlog ($group) into .venv; the first time takes a minute or two"
    has_wheels "$venv/bin/python" ||
        say "some dependencies have no wheel for this Python, and pip compiles them. That can take several minutes more."
    rm -f "$venv"/installed-*
    exec 3>&2
    if ! out=$(install_all "$group" "$is_stale" 2>&1); then
        printf '%s\n' "$out" >&2
        explain_failure "$out"
        exit 1
    fi
    # pip leaves out the modules that it cannot compile, without a word.
    if $is_stale && [[ $(facts) == *uncompiled* ]] && can_compile_modules; then
        warn_of_missing_modules "Their build has failed. $(build_tools_advice) If you have those packages," \
            "\`.venv/bin/pip wheel -v --no-deps -w build .\` shows the error. Then delete .venv/installed-*, and start again."
    fi
)

install() {
    local group=$1 is_stale=true
    ensure_venv
    if is_built; then is_stale=false; fi
    build "$group" "$is_stale"
    # pip does this for all but an editable package. With PYTHONDONTWRITEBYTECODE, or for a user who cannot write
    # here, each command would compile its modules again.
    "$venv/bin/python" -m compileall -qq "$top"/{ngrpc,raft,kvstore,coordinator,quorumlog_*,packages/client} || true
    facts >"$venv/installed-$group"
}

# Installs the system packages for tests.
install_test_tools() {
    local name
    [[ $# -gt 0 ]] || set -- browser sql fault-tools
    for name in "$@"; do
        case $name in browser | sql | fault-tools | curl) ;; *) usage ;; esac
    done
    "$top/tests/install-servers" curl "$@"
}

main() {
    local group=$1
    case $group in
        runtime) ;;
        dev) [[ ${2:-} == --only-python ]] || install_test_tools "${@:2}" ;;
        drivers) "$top/tests/install-servers" drivers; exec "$venv/bin/pip" show --quiet mysqlclient ;; # or fails
        *) usage ;;
    esac
    warn_of_another_python
    is_current "$group" && return
    lock # if two callers come at once, the second finds the work done
    is_current "$group" || install "$group"
}

main "${@:-runtime}"
