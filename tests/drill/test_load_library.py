"""Load pods receive exactly the modules that the Python load generator imports."""

import json
import os
import subprocess
import sys
from base64 import b64decode

import pytest

from sturdis.drill.cluster import load_pods

LIST = """
import json, sys
import sturdis.drill.load.python_bullmq
loaded = (one.__file__ for name, one in sys.modules.items() if name.partition(".")[0] == "sturdis")
print(json.dumps([path.partition("library.zip/sturdis/")[2] for path in loaded]))
"""


@pytest.mark.slow
def test_pod_library_has_all_imports_of_the_python_load(tmp_path):
    packed = load_pods.build_programs_config_map("name", "namespace", {})["binaryData"]
    library = tmp_path / load_pods.LIBRARY_ZIP_NAME
    library.write_bytes(b64decode(packed[load_pods.LIBRARY_ZIP_NAME]))
    result = subprocess.run(
        [sys.executable, "-c", LIST],
        env=os.environ | {"PYTHONPATH": str(library)},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert sorted(json.loads(result.stdout)) == sorted(load_pods.LIBRARY_FILES)
