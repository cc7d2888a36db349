"""Codecs convert between Python values and the bytes that a queue stores.

A codec is any object with ``name``, ``encode`` and ``decode`` (see `Codec`). ``Queue(path,
codec=...)`` accepts a codec or one of these names:

- "bytes" (`Bytes`): no conversion. This is the default.
- "json" (`Json`): JSON in UTF-8.
- "msgpack" (`Msgpack`): MessagePack. Requires the ``msgpack`` extra.
- "numpy" (`Numpy`): arrays in .npy format.
- "unsafe-pickle" (`UnsafePickle`): any picklable object. Decoding can run arbitrary code.
- "NAME+zstd" (`Zstd`): the codec NAME with compression.

Other names are looked up in the entry point group ``mpqueue.codecs``. `Aes` (encryption) and
`Msgspec` (type validation) need arguments, so they must be passed as objects.

A queue records only the codec's name, which identifies the stored format. Codecs with the same
format, such as ``Json()`` and ``Msgspec(Job)``, share a name and can read each other's items.
Optional libraries are imported when a codec that needs them is created.
"""

from mpqueue.codecs.arrays import Numpy
from mpqueue.codecs.base import Codec
from mpqueue.codecs.compressed import Zstd
from mpqueue.codecs.encrypted import Aes
from mpqueue.codecs.packed import Msgpack, Msgspec
from mpqueue.codecs.plain import Bytes, Json, UnsafePickle
from mpqueue.codecs.registry import lookup

__all__ = [
    "Aes",
    "Bytes",
    "Codec",
    "Json",
    "Msgpack",
    "Msgspec",
    "Numpy",
    "UnsafePickle",
    "Zstd",
    "lookup",
]
