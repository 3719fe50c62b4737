"""Generates sequences of losses, restores and backup outages. Each step is a method of `Trial`."""

import random

LOSSES = ("flush", "drain", "obliterate", "evict", "restart", "rollback")
OUTAGES = ("stop", "stop", "kill", "freeze", "starve")
RESTORES = ("restore",) * 6 + ("kill_restore", "overlap_restore")

SECOND_LOSSES = {
    1001: "flush settle stop restore work flush restore start",
    1002: "flush settle stop restore work work start",
    1003: "drain settle stop restore work obliterate start",
    1004: "flush settle stop restore work drain start",
    1005: "drain settle stop restore work trim drain start",
    1006: "stop flush restore work obliterate add restore start",
    1007: "flush settle stop start_restore start end_restore work settle restart",
    1008: "flush add settle restore rollback work",
    1009: "flush add settle rollback work",
    1010: "flush stop add trim work start settle restore",
    1011: "startTraffic freeze start restart settle restore",
    1012: "work settle settle hold settle drain settle work",
    1013: "flush add settle restore settle settle rollback work",
    1014: "work flush add settle restore work add settle settle rollback work",
    1015: "settle evict starve work save work rollback work",
    1016: "flush add settle settle rollback work restart settle restore",
    1017: "flush add settle save settle rollback work restart settle restore",
    1018: "restart add settle work flush settle restore work flush add work settle restore",
    1019: "flush settle restore work flush add work settle restore",
    1020: "obliterate settle restore work obliterate add work settle restore",
    1021: "work flush add work settle restore work flush add add work settle restore",
    1022: "work drain add work settle restore work restart add add work settle restore",
    1023: "hold settle flush settle restore settle work stop obliterate start settle restore",
}
"""Sequences by seed, in which a second loss erases a restore or gives IDs back to lost jobs."""

_OPENING = ("start", "add", "save", "add", "settle")
_ENDING = ("stopTraffic", "settle", "restore")


def generate(seed):
    """Return two or three rounds of use, loss and restore. The backup can fail at any point."""
    if seed in SECOND_LOSSES:
        return [*_OPENING, *SECOND_LOSSES[seed].split(), *_ENDING]
    generator = random.Random(seed)  # noqa: S311  no secret
    steps = [*_OPENING, *["startTraffic"] * (generator.random() < 0.35)]
    outage = None
    for _round in range(generator.randint(2, 3)):
        for step in _generate_round(generator):
            if generator.random() < (0.15 if outage else 0.12):
                outage = None if outage else generator.choice(OUTAGES)
                steps.append(outage or "start")
            if step == "overlap_restore" and outage:  # a backup process exports when it starts
                steps += ("start_restore", "start", "end_restore")
                outage = None
            elif step == "overlap_restore":
                steps += ("start_restore", generator.choice(LOSSES), "end_restore")
            elif step != ("settle" if outage else "trim"):
                steps.append(step)
    return [*steps, *["start"] * bool(outage), *_ENDING]


def _generate_round(generator):
    def use():
        steps = ("add", "work", "work", "hold", "save", "trim")
        return generator.sample(steps, generator.randint(0, 2))

    def maybe(step, probability):
        return [step] * (generator.random() < probability)

    return (
        *use(),
        *maybe("settle", 0.75),
        *maybe(generator.choice(LOSSES), 0.9),
        *use(),
        *maybe("settle", 0.5),
        *maybe(generator.choice(RESTORES), 0.85),
        *maybe("work", 0.6),
    )
