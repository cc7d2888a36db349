"""The outbox and the check before an ack work with the session of Flask-SQLAlchemy."""

from pathlib import Path
from typing import Any

import pytest

from conftest import RunPython
from databases import Backend
from mpqueue.outbox import Outbox


@pytest.fixture
def flask_app(sqlite: Backend) -> Any:
    from flask import Flask

    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite://"
    app.config["SQLALCHEMY_ENGINE_OPTIONS"] = {"creator": sqlite.connect}
    return app


def test_each_flask_request_commits_only_its_own_rows(sqlite: Backend, flask_app: Any) -> None:
    from flask_sqlalchemy import SQLAlchemy

    db = SQLAlchemy(flask_app)
    with flask_app.app_context():
        outbox = Outbox(db.session)
    with flask_app.app_context():
        outbox.add(b"never committed")
    with flask_app.app_context():
        outbox.add(b"committed")
        db.session.commit()
    assert sqlite.count("mpqueue_outbox") == 1


def test_a_flask_session_with_several_databases_is_refused(flask_app: Any) -> None:
    from flask_sqlalchemy import SQLAlchemy

    flask_app.config["SQLALCHEMY_BINDS"] = {"other": "sqlite://"}
    db = SQLAlchemy(flask_app)
    with flask_app.app_context(), pytest.raises(ValueError, match="several databases"):
        Outbox(db.session)


FLASK = """
import contextlib, flask, flask_sqlalchemy, mpqueue

app = flask.Flask(__name__)
app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite:///" + {place!r}
db = flask_sqlalchemy.SQLAlchemy(app)

class Effect(db.Model):
    __tablename__ = "effects"
    rowid = db.Column(db.Integer, primary_key=True)

with mpqueue.Queue({directory!r} + "/q") as q, q.consumer() as consumer:
    q.put_many([b"1", b"2"])
    with consumer.reserve():  # The ack check runs outside an application context.
        with app.app_context():
            db.session.add(Effect())
            db.session.commit()
    with app.app_context():
        with contextlib.suppress(mpqueue.UnsettledItem), consumer.reserve():
            db.session.add(Effect())
        db.engine.dispose()
    print(len(q))
"""


def test_the_session_of_flask_sqlalchemy_is_checked(
    sqlite: Backend, run_python: RunPython, tmp_path: Path
) -> None:
    program = FLASK.format(place=sqlite.place, directory=str(tmp_path))
    (script := tmp_path / "program.py").write_text(program)
    assert int(run_python(f"import runpy; runpy.run_path({str(script)!r})")) == 1
    assert sqlite.count("effects") == 1
