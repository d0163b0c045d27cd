#!/usr/bin/env bash
# wine.sh [PROGRAM [ARGUMENTS]]: runs a Windows program under Wine 8, in a directory with spaces and accents, which it
# prints if there is no program. Paths on drive C are translated. There is no drive Z, which would show Linux's files.
set -euo pipefail
program_file="$(realpath "${1:-.}")"
cd "$(dirname "$0")/../.."
. scripts/cross/toolchain.sh
export WINEPREFIX="$target/wine" WINEDEBUG="${WINEDEBUG:--all}" WINEDLLOVERRIDES='mscoree,mshtml,winemenubuilder.exe,winedbg.exe=' LC_ALL=C.UTF-8
drive="$WINEPREFIX/drive_c"
home="$drive/Mes données"
if [ ! "$home/prepared" -nt tests/wine/bcryptprimitives.c ]; then
  debian_packages wine wine64 xvfb xauth
  toolchain windows-x86_64
  wineboot --init
  winecfg -v win10
  for name in TMP TEMP; do wine reg add 'HKCU\Environment' /f /v $name /d 'C:\Mes données\temp'; done
  wineserver --wait
  rm -f "$WINEPREFIX/dosdevices/z:"
  "$CARGO_ZIGBUILD_ZIG_PATH" cc -target "$zig_target" -O2 -shared tests/wine/bcryptprimitives.c -lws2_32 -ladvapi32 \
    -o "$drive/windows/system32/bcryptprimitives.dll"
  mkdir -p "$home/temp"
  touch "$home/prepared"
fi >&2
[ $# -gt 0 ] || { echo "$home"; exit; }
cd "$home"
if [[ $program_file != "$drive"/* ]]; then
  ln -f "$program_file" .
  program_file="$home/${program_file##*/}"
fi
words=()
for word in "$program_file" "${@:2}"; do
  [[ $word != "$drive"/* ]] || { word="C:${word#"$drive"}" && word="${word//\//\\}"; }
  words+=("$word")
done
exec wine "${words[@]}"
