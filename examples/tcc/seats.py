"""A TCC participant with FastAPI and SQLAlchemy: the seats of a theatre, each free, held or sold.

Try is /hold, confirm is /sell, and cancel is /release.
"""

from pathlib import Path

import uvicorn
from fastapi import FastAPI
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from quorumlog import Refused, create_table, fastapi_participant

engine = create_engine(f"sqlite:///{Path(__file__).with_suffix('.db')}")
new_session = sessionmaker(engine)
app = FastAPI()


class Base(DeclarativeBase):
    pass


class Seat(Base):
    __tablename__ = "seats"
    name: Mapped[str] = mapped_column(primary_key=True)
    state: Mapped[str]


@app.post("/hold")
@fastapi_participant(new_session)
def hold(session: Session, name: str) -> None:
    seat = session.get_one(Seat, name, with_for_update=True)
    if seat.state != "free":
        raise Refused(f"{name} is not free")
    seat.state = "held"


@app.post("/sell")
@fastapi_participant(new_session)
def sell(session: Session, name: str) -> None:
    session.get_one(Seat, name).state = "sold"


@app.post("/release")
@fastapi_participant(new_session)
def release(session: Session, name: str) -> None:
    session.get_one(Seat, name).state = "free"


create_table(engine)
Base.metadata.create_all(engine)
with new_session.begin() as session:
    if session.get(Seat, "12A") is None:
        session.add(Seat(name="12A", state="free"))
uvicorn.run(app, host="127.0.0.1", port=8083)
