"""The kinds of events in the simulated world."""

from enum import IntEnum


class EventKind(IntEnum):
    """What a simulated event is. Ticks and turns of the engine come first, because they may be idle and are then not
    counted.
    """

    TICK = 0
    TURN = 1
    DISK = 2
    MESSAGE = 3
    TIMER = 4
    CLIENT = 5
    FAULT = 6
