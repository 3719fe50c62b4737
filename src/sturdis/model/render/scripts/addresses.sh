# shellcheck shell=sh disable=SC2154 # model/render/pod_scripts.py assigns what is not assigned here
# Where the pods of a deployment with sentinels reach each other.

# Each pod has a Service, whose address stays when the pod is replaced. The kubelet hands them over
# in ADDRESSES, in the order of the pods: docs/decisions/sentinel.md#addresses
case $ADDRESSES in
  *[!0-9a-f.:\ ]*)
    echo "the Services of the pods are missing: kubectl get services; sturdis apply" >&2
    exit 1
    ;;
esac
# A password is quoted for a configuration file, and never an argument of a program.
quoted() {
  printf '"%s"' "$(printf '%s\n' "$1" | sed 's/[\\"]/\\&/g; $!s/$/\\n/' | tr -d '\n')"
}
