#!/usr/bin/env bash
# Makes an OCI image of Debian 12 with Python and the host's archive of scripts/packages.sh. It needs no container engine.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/cross/toolchain.sh
platform
debian_packages mmdebstrap umoci skopeo debian-archive-keyring
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
tar -C "$work" --strip-components 1 -xf "$packages"/starling-*.tar.gz

# Group 0 may write the data, because some clusters run containers under an arbitrary user of that group.
mmdebstrap --quiet --variant=apt --include=ca-certificates,python3,bubblewrap,passwd \
  --customize-hook='chroot "$1" useradd --uid 1000 --home-dir /data starling' \
  --customize-hook='install -d -o 1000 -g 0 -m 770 "$1/data"' \
  --customize-hook='mkdir -p "$1/usr/lib/python3/dist-packages" && rm -f "$1/etc/hostname" "$1/etc/resolv.conf"' \
  --customize-hook="copy-in $work/starling /usr/bin" \
  --customize-hook="copy-in $work/python/starling /usr/lib/python3/dist-packages" \
  --customize-hook='chown -R 0:0 "$1/usr/bin/starling" "$1/usr/lib/python3/dist-packages"' \
  bookworm "$work/root.tar"
image=(--image "$work/oci:starling")
umoci init --layout "$work/oci"
umoci new "${image[@]}"
umoci raw add-layer "${image[@]}" "$work/root.tar"
umoci config "${image[@]}" --config.user 1000:1000 --config.workingdir /data --config.entrypoint starling \
  --config.cmd --help --config.env PATH=/usr/local/bin:/usr/sbin:/usr/bin --config.env HOME=/data \
  --config.env STARLING_DATA=/data --config.env LANG=C.UTF-8
umoci gc --layout "$work/oci"
tar -C "$work/oci" -cf "$packages/starling-oci.tar" .
# Users need no skopeo for this one, whose older releases cannot talk to a current Docker daemon.
rm -f "$packages/starling-docker.tar"
skopeo copy --quiet "oci:$work/oci:starling" "docker-archive:$packages/starling-docker.tar:starling:latest"
tar -xOf "$packages/starling-docker.tar" manifest.json | grep -q 'starling:latest'
ls -sh "$packages"/starling-{oci,docker}.tar
