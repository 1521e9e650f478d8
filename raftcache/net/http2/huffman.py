"""The Huffman code of HPACK (RFC 7541 §5.2 and appendix B).

Rules of this file:
- The code is canonical: codes of one length are consecutive, in the order of their symbols. So the codes are computed
  from their lengths.
- Decoding walks the code's tree byte by byte. The effect of a byte at a node is computed on first use and cached, so a
  string costs one lookup per byte.

Caveat: the cache is bounded by 256 nodes times 256 bytes, about 15 MB for the whole process if somebody sends all
combinations. Ordinary traffic uses a few hundred.
"""

from typing import Final

from raftcache.net.http2.errors import HpackError

_LENGTHS: Final = bytes.fromhex(
    "0d171c1c1c1c1c1c1c181e1c1c1e1c1c1c1c1c1c1c1c1e1c1c1c1c1c1c1c1c1c"
    "060a0a0c0d06080b0a0a080b080606060505050606060606060607080f060c0a"
    "0d06070707070707070707070707070707070707070707070807080d130d0e06"
    "0f05060506050606060507070606060506070605050607070707070f0b0e0d1c"
    "1416141416161617161717171717181718181617181717171715161716171718"
    "1615141616171715171616181516171715151615171617171416161617161617"
    "1a1a1413161716191a1a1a1b1b1a181913151a1b1b1a1b1815151a1a1c1b1b1b"
    "14181415161515171616191918181a171a1b1a1a1b1b1b1b1b1c1b1b1b1b1b1a"
    "1e"
)
"""The length in bits of each symbol's Huffman code. The last symbol is EOS (end of string)."""
_EOS: Final = 256
_PADDING_BITS_MAX: Final = 7


def _codes() -> list[str]:
    """Returns the Huffman code of each symbol, as a string of 0s and 1s."""
    codes = [""] * len(_LENGTHS)
    code, previous = 0, 0
    for symbol in sorted(range(len(_LENGTHS)), key=lambda symbol: (_LENGTHS[symbol], symbol)):
        code <<= _LENGTHS[symbol] - previous
        previous = _LENGTHS[symbol]
        codes[symbol] = format(code, f"0{previous}b")
        code += 1
    return codes


_CODES: Final = _codes()


def code_of(symbol: int) -> str:
    """Returns the Huffman code of the byte `symbol`, as a string of 0s and 1s."""
    return _CODES[symbol]


def _tree() -> list[list[int]]:
    """Returns the inner nodes of the Huffman tree, root first. Each is a pair of children, for the bits 0 and 1. A
    child is the index of an inner node, or `~symbol` for a leaf.
    """
    nodes: list[list[int]] = [[0, 0]]
    for symbol, code in enumerate(_CODES):
        node = 0
        for bit in code[:-1]:
            branch = nodes[node][int(bit)]
            if not branch:
                branch = len(nodes)
                nodes.append([0, 0])
                nodes[node][int(bit)] = branch
            node = branch
        nodes[node][int(code[-1])] = ~symbol
    return nodes


_TREE: Final = _tree()


def _padding_nodes() -> frozenset[int]:
    """Returns the tree nodes at which a string may end: the root, and those after up to seven one-bits of padding (RFC
    7541 §5.2).
    """
    nodes, node = [0], 0
    for _ in range(_PADDING_BITS_MAX):
        node = _TREE[node][1]
        nodes.append(node)
    return frozenset(nodes)


_PADDING_NODES: Final = _padding_nodes()

_steps: Final[list[tuple[int, bytes] | None]] = [None] * (len(_TREE) << 8)
"""The cache of decoding steps. At the index `node << 8 | byte` it has the next node (shifted left by 8) and the symbols
that the byte completes, or None until they are needed.
"""


def _step(key: int) -> tuple[int, bytes]:
    """Walks the Huffman tree by one byte; `key` is `node << 8 | byte`. Returns (next node << 8, decoded symbols), and
    caches that in `_steps`. Raises: `HpackError` for the end-of-string symbol.
    """
    node, byte = key >> 8, key & 0xFF
    symbols = bytearray()
    for shift in range(7, -1, -1):
        branch = _TREE[node][byte >> shift & 1]
        if branch >= 0:
            node = branch
        elif branch == ~_EOS:
            raise HpackError("a Huffman string contains EOS")
        else:
            symbols.append(~branch)
            node = 0
    step = (node << 8, bytes(symbols))
    _steps[key] = step
    return step


def decode(data: bytes) -> bytes:
    """Returns the string that the Huffman-coded `data` stands for. Raises: `HpackError` if it is malformed."""
    node = 0
    parts = []
    # By index, because compiled code then needs no iterator.
    for at in range(len(data)):
        key = node | data[at]
        step = _steps[key]
        node, symbols = _step(key) if step is None else step
        parts.append(symbols)
    if node >> 8 not in _PADDING_NODES:
        raise HpackError("a Huffman string is padded with something else than the first bits of EOS")
    return b"".join(parts)


def encode(data: bytes) -> bytes:
    """Returns `data` in HPACK's Huffman code, padded with one-bits to whole bytes."""
    bits = "".join([_CODES[byte] for byte in data])
    if not bits:
        return b""
    bits += "1" * (-len(bits) % 8)
    return int(bits, 2).to_bytes(len(bits) // 8, "big")
