# Sourced by the scripts that run tests. It keeps the variables of the user's own shell from changing what the tests see.

# These belong to the user's own node.
unset STARLING_DATA STARLING_HTTP_TOKEN

# Chromium and several tests create Unix sockets in there, and the whole path of a socket may have only 107 bytes.
if [ "$(printf %s "${TMPDIR:-}" | wc -c)" -gt 60 ]; then
  echo "test: temporary files go to /tmp, because TMPDIR is longer than 60 bytes" >&2
  unset TMPDIR
fi

# The HTTP client of `huggingface_hub` fails with an OverflowError at a timeout of more than 24 days.
[ "${HF_HUB_ETAG_TIMEOUT:-0}" -le 86400 ] || export HF_HUB_ETAG_TIMEOUT=86400

# The SDKs would send their requests for this machine to the user's proxy, which downloads may still need.
if [ -n "${http_proxy:-}${HTTP_PROXY:-}${all_proxy:-}${ALL_PROXY:-}" ]; then
  no_proxy="${no_proxy:-${NO_PROXY:-}}"
  [ "$no_proxy" = '*' ] || no_proxy="${no_proxy:+$no_proxy,}localhost,127.0.0.1,::1"
  export no_proxy NO_PROXY="$no_proxy"
fi
