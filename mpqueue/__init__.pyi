# Type checkers cannot follow the lazy imports in __init__.py, so this stub repeats them.

from mpqueue import codecs as codecs
from mpqueue import exceptions as exceptions
from mpqueue import reader as reader
from mpqueue._core.admin import backup as backup
from mpqueue._core.admin import destroy as destroy
from mpqueue._core.admin import inspect as inspect
from mpqueue._core.admin import repair as repair
from mpqueue._core.batch import Batch as Batch
from mpqueue._core.consumer import Consumer as Consumer
from mpqueue._core.consumer import Item as Item
from mpqueue._core.dead_letters import DeadLetter as DeadLetter
from mpqueue._core.dead_letters import DeadLetters as DeadLetters
from mpqueue._core.queue import Queue as Queue
from mpqueue._core.reserved import ReservedArray as ReservedArray
from mpqueue._core.reserved import ReservedBatch as ReservedBatch
from mpqueue._model.options import Options as Options
from mpqueue._model.stats import Backup as Backup
from mpqueue._model.stats import Histogram as Histogram
from mpqueue._model.stats import Member as Member
from mpqueue._model.stats import Repair as Repair
from mpqueue._model.stats import Stats as Stats
from mpqueue._pool.job import Job as Job
from mpqueue._pool.job import current_job as current_job
from mpqueue._pool.pool import WorkerPool as WorkerPool
from mpqueue._pool.summary import Summary as Summary
from mpqueue.exceptions import *  # noqa: F403

__version__: str
