"""What each release offered and what it stored must work with the current code.

    upgrades/      rolling upgrades from earlier releases, and back
    replays/       runs the same programs with two versions, and compares their effects
    surface/       describes the public Python names, the gRPC API and the command line
    scenarios/     create data of each kind, and archive it
    programs/      services as they were written for a release. Never adapt them to a later one
    nodes.py       runs nodes on the archived data
    archives.py    packs and unpacks that data
    record.py      writes the surface and the archives of a new release
    versions.py    raises the version after that
    data/VERSION/  what `record.py` wrote. Never edit it: a test that fails has found a breaking change

The table of releases is in tests/support/releases.py. design/releasing.md says how to add one.
"""

from pathlib import Path

DATA = Path(__file__).with_name("data")
