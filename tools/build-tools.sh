#!/usr/bin/env bash
# Provides the compilers and headers with which setup.sh builds the compiled modules and plyvel. setup.sh sources
# this file, and defines $top, $venv, `say` and `is_macos`.
#
# On Debian and Ubuntu, root installs the missing packages. For any other user they are unpacked into the user's
# cache, and deleted after the build. So both get the same compiler and libraries, and an equally fast server.
set -euo pipefail

python_config() { "$venv/bin/python" -c 'import sys, sysconfig; print(sysconfig.get_config_var(sys.argv[1]))' "$1"; }

# finds_headers {CC,CXX} LANGUAGE HEADER : whether the compiler that pip will use finds Python.h and this header.
finds_headers() {
    local compiler=${!1:-$(python_config "$1")} options=("-I$(python_config INCLUDEPY)")
    ! is_macos || options+=("-I${HOMEBREW_PREFIX:-/opt/homebrew}/include") # as in setup.py
    # xargs splits the flags as setuptools does, with their quotes. That of macOS runs nothing without input.
    # shellcheck disable=SC2086 # the compiler can be several words
    xargs $compiler "${options[@]}" -x "$2" -include Python.h -include "$3" /dev/null \
        <<<"-E ${CPPFLAGS:-} ${CFLAGS:-}" &>/dev/null
}

can_compile_modules() { finds_headers CC c nghttp2/nghttp2.h; }
can_compile_plyvel() { finds_headers CXX c++ leveldb/db.h; }

# Prints the command that installs what the compiled modules need on this system.
build_tools_advice() { "$venv/bin/python" -I "$top/quorumlog_server/build_tools.py"; }

# get_build_tools PACKAGE... : provides these Debian packages and Python's headers, until the calling shell exits.
get_build_tools() {
    command -v apt-get >/dev/null || return 0
    # A Python from uv, pyenv or conda has its own headers, and apt may not know its version.
    [[ -e $(python_config INCLUDEPY)/Python.h ]] || set -- "$@" "python$(python_config VERSION)-dev"
    "$top/tools/debian-packages" install "$@" || unpack_build_tools "$@" ||
        say "could not get the build tools. To try that again, delete .venv/installed-*, and start again."
}

unpack_build_tools() {
    local cache=${XDG_CACHE_HOME:-${HOME:-$top}/.cache}
    mkdir -p "$cache" && tools=$(mktemp -d "$cache/quorumlog-build.XXXXXX") || return
    trap 'rm -rf "$tools"' EXIT
    say "downloading what this system lacks of $*, for this build only"
    "$top/tools/debian-packages" unpack "$tools" "$@" && use_unpacked_tools
}

# Makes pip compile and link with the packages in $tools, together with those of the system.
use_unpacked_tools() {
    local triplet libraries kept=$venv/lib/native
    triplet=$(python_config MULTIARCH)
    libraries=$tools/usr/lib/$triplet
    mkdir -p "$libraries" "$kept" || return

    # The compiled modules need these libraries at run time.
    find "$libraries" -regex '.*/lib\(nghttp2\|leveldb\|snappy\)\.so\.[0-9a-z]*' -exec cp -L --remove-destination {} "$kept" \; || return

    # The packages expect their dependencies beside them, so link those that are installed. Nothing is overwritten.
    ln -s "/usr/lib/$triplet"/*.so.* "$libraries" 2>/dev/null || true
    cp -Rsn /usr/lib/gcc "$tools/usr/lib" 2>/dev/null || true
    # libc.so is a linker script, which names one of its package's files by an absolute path.
    [[ ! -e $libraries/libc.so ]] || sed -i 's|[^ ]*/libc_nonshared.a|libc_nonshared.a|' "$libraries/libc.so" || return

    export CC=${CC:-gcc} CXX=${CXX:-g++} PATH=$PATH:$tools/usr/bin
    export LD_LIBRARY_PATH=${LD_LIBRARY_PATH:+$LD_LIBRARY_PATH:}$libraries
    export LIBRARY_PATH=${LIBRARY_PATH:+$LIBRARY_PATH:}$libraries
    # Unlike CFLAGS, CPPFLAGS does not replace Python's options for optimization.
    CPPFLAGS+=$(printf ' -idirafter "%s"' "$tools/usr/include"{,"/$triplet","/python$(python_config VERSION)"})
    # The older kind of search path also applies to the libraries that a library loads, as LevelDB does Snappy.
    LDFLAGS+=" -Wl,--disable-new-dtags -Xlinker -rpath -Xlinker \"$kept\""
    export CPPFLAGS LDFLAGS
}
