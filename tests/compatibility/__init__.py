"""What the previous release offered, and what any release stored, must work with the current code.

    upgrades/      rolling upgrades from the previous release, and back
    replays/       runs the same programs with that release and this one, and compares their effects
    surface/       describes the Python names, the gRPC API and the command line that the manual shows
    scenarios/     create data of each kind, and archive it
    programs/      services as they were written for a release. Their work is archived, so never change them
    nodes.py       runs nodes on the archived data
    archives.py    packs and unpacks that data
    changelog.py   reads the entries that explain differences
    record.py      writes the surface and the archives of a new release
    versions.py    raises the version after that
    data/VERSION/  what that release stored. Never edit it: a test that fails has found a breaking change

The table of releases is in tests/support/releases.py. design/releasing.md says how to add one.
"""

from pathlib import Path

DATA = Path(__file__).with_name("data")
