"""The parts of JsonMachine (../json_machine.py).

replica.py      one member's copy of the state: applies commands, rolls back, and saves
commands.py     commands as JSON
encoding.py     the state as JSON, including the types that JSON lacks
failures.py     which commands raised an exception
files.py        the image of the state, and the other files of its directory
comparison.py   how members find out that their states differ, and what they do then
"""
