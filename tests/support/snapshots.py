"""Makes the output of a command comparable between runs."""

import re

VARYING = {
    r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(?:\.\d+)?(?:Z| UTC)?|\d{8}T\d{6}Z": "TIME",
    r"127\.0\.0\.1:\d{4,5}": "127.0.0.1:PORT",
    r"(?<=\d) +\d+(?:\.\d+)?m?s(?= +\d+%$)": "           Ns",  # worker time, aligned right
    r"port: \d+": "port: PORT",
    r"\b\d+[sm] to (?=\d+[sm] ago)": "",  # a range, if the ages happen to round differently
    r"\b\d+(?:\.\d+)?(?:ms|s|m)\b(?= ago| at the median| at p95|[.)]|$)": "Ns",
    r"(?<=retried \()[\d.]+/\w+": "RATE",
    r"\b\d+(?:\.\d+)? [KM]?i?B\b": "SIZE",
    r"\b(BullMQ|[Vv]alkey) \d+\.\d+\.\d+": r"\1 VERSION",
    r"(?m)^(Binary +)\S+": r"\1PATH",
}
"""What differs between two runs, and its placeholder."""


def normalize_output(text, folder):
    text = text.replace(str(folder), "DIR")
    for pattern, placeholder in VARYING.items():
        text = re.sub(pattern, placeholder, text, flags=re.MULTILINE)
    return text
