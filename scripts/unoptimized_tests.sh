#!/usr/bin/env bash
# A wrapper of rustc that compiles test programs without optimization, which Cargo's profiles cannot express. Most of them
# take minutes to optimize and seconds to run. The libraries that they link, and `starling` itself, stay as they are.
# STARLING_RUSTC_WRAPPER is the user's own wrapper, such as sccache.
command=(${STARLING_RUSTC_WRAPPER:+"$STARLING_RUSTC_WRAPPER"} "$@")
case "${CARGO_PKG_NAME:-}" in
  # Their tests compute too much for that.
  starling-engine | starling-checkpoint | starling-compute | starling-external | starling-simulations) ;;
  *) [[ " $* " != *" --test "* ]] || command+=(-C opt-level=0 -C debug-assertions=off) ;;
esac
exec "${command[@]}"
