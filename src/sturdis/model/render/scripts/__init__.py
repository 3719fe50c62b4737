"""Shell and awk scripts that run in pods, assembled by `model/render/pod_scripts`."""
