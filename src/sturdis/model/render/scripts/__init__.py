"""The programs that run in a pod, in sh and awk; `model/render/pod_scripts` puts them together."""
