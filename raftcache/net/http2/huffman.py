"""The Huffman code of HPACK (RFC 7541 §5.2 and appendix B).

Rules of this file:
- The code is canonical: codes of one length are consecutive, in the order of their symbols. So the codes are computed
  from their lengths.
- Decoding walks the code's tree four bits at a time. The table of all steps has 12 KB, and so stays in the CPU's cache.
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
_NOTHING: Final = 0
_SYMBOL: Final = 1
_INVALID: Final = 2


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
    """Returns the nodes at which a string may end: those after up to seven one-bits of padding (RFC 7541 §5.2)."""
    nodes, node = [0], 0
    for _ in range(_PADDING_BITS_MAX):
        node = _TREE[node][1]
        nodes.append(node)
    return frozenset(nodes)


_PADDING_NODES: Final = _padding_nodes()


def _step(node: int, nibble: int) -> tuple[int, int, int]:
    """Walks the tree by four bits. Returns the next node; whether they complete `_NOTHING`, a `_SYMBOL` or the
    `_INVALID` EOS; and that symbol. They cannot complete two, because a code has at least five bits.
    """
    outcome, symbol = _NOTHING, 0
    for shift in (3, 2, 1, 0):
        node = _TREE[node][nibble >> shift & 1]
        if node < 0:
            node, outcome, symbol = 0, _INVALID if node == ~_EOS else _SYMBOL, ~node & 0xFF
    return node, outcome, symbol


_STEPS: Final = b"".join([bytes(_step(node, nibble)) for node in range(len(_TREE)) for nibble in range(16)])


def decode(data: bytes) -> bytes:
    """Returns the string that the Huffman-coded `data` stands for. Raises: `HpackError` if it is malformed."""
    node, symbols = 0, []
    for at in range(2 * len(data)):
        step = 3 * (node << 4 | (data[at >> 1] & 0xF if at & 1 else data[at >> 1] >> 4))
        node, outcome = _STEPS[step], _STEPS[step + 1]
        if outcome == _SYMBOL:
            symbols.append(_STEPS[step + 2])
        elif outcome == _INVALID:
            raise HpackError("a Huffman string contains EOS")
    if node not in _PADDING_NODES:
        raise HpackError("a Huffman string is padded with something else than the first bits of EOS")
    return bytes(symbols)


def encode(data: bytes) -> bytes:
    """Returns `data` in HPACK's Huffman code, padded with one-bits to whole bytes."""
    bits = "".join([_CODES[byte] for byte in data])
    if not bits:
        return b""
    bits += "1" * (-len(bits) % 8)
    return int(bits, 2).to_bytes(len(bits) // 8, "big")
