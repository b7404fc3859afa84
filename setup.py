"""What pyproject.toml cannot say: the packages, Homebrew's paths, and the description on a package page.

The description is the README. Its links to other files of the repository would lead nowhere there. So they
get the address of the repository, which is `Source` in [project.urls], or remain plain text if there is none.
"""

import os
import re
import sys
import tomllib
from pathlib import Path
from urllib.parse import urljoin

from setuptools import find_packages, setup

_SERVER = ["ngrpc*", "raft*", "kvstore*", "coordinator*", "quorumlog_server*", "quorumlog_cli*"]
_LIBRARY = "packages/client"
"""The library for services. This distribution includes it, since it is not published to depend on."""
_MANUAL = {f"quorumlog_cli.{each}": each for each in ("docs", "design", "deploy", "examples", "proto")}
"""What `quorumlog manual` prints."""

_LINK = re.compile(r"\[([^]\n]*)\]\((?!https?://)([^)\s]+)\)")


def for_package_page(readme: str, source: str | None) -> str:
    """Return the README with links that work outside the repository."""

    def moved(link: re.Match[str]) -> str:
        text, target = link.groups()
        return f"[{text}]({urljoin(f'{source}/blob/main/README.md', target)})" if source else text

    return _LINK.sub(moved, readme)


def search_paths() -> dict[str, list[str]]:
    """Return where the compiler should also look for nghttp2. On macOS it does not know Homebrew."""
    if sys.platform != "darwin":
        return {}
    prefixes = [prefix] if (prefix := os.environ.get("HOMEBREW_PREFIX")) else ["/opt/homebrew", "/usr/local"]
    return {
        "include_dirs": [f"{prefix}/include" for prefix in prefixes],
        "library_dirs": [f"{prefix}/lib" for prefix in prefixes],
    }


if __name__ == "__main__":
    here = Path(__file__).parent
    project = tomllib.loads((here / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    setup(
        packages=[*find_packages(include=_SERVER), *find_packages(_LIBRARY), *_MANUAL],
        package_dir={"quorumlog": f"{_LIBRARY}/quorumlog", **_MANUAL},
        options={"build_ext": search_paths()},
        long_description=for_package_page(
            (here / "README.md").read_text(encoding="utf-8"), project.get("urls", {}).get("Source")
        ),
        long_description_content_type="text/markdown",
    )
