# shellcheck shell=sh disable=SC2154 # model/render/pod_scripts.py assigns what is not assigned here
# Part of the probe where clients may use TLS: the server reads a renewed certificate only when told.

# The mounted files change when the Secret does. The first probe tells the server once too often.
renew_certificate() {
  if [ -n "${STURDIS_PASSWORD:-}" ]; then
    REDISCLI_AUTH=$STURDIS_PASSWORD
    export REDISCLI_AUTH
    set -- --user sturdis
  fi
  timeout 2 "$cli" -h 127.0.0.1 -p "$port" "$@" \
    config set tls-cert-file "$certificate/tls.crt" tls-key-file "$certificate/tls.key"
}
# A sentinel's container has no certificate.
digest=$(sha256sum 2>/dev/null < "$certificate/tls.crt") || digest=
read -r known 2>/dev/null < "$read_certificate" || known=
if [ "$wanted" = alive ] && [ -n "$digest" ] && [ "$known" != "$digest" ]; then
  renewed=$( (renew_certificate) 2>&1) || true
  case $renewed in
    OK) printf '%s\n' "$digest" > "$read_certificate" ;;
    *) printf 'the certificate was not renewed: %s\n' "$renewed" ;;
  esac
fi
