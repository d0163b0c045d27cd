#!/usr/bin/env bash
# Prints a checksum of the simulator's checkers, and of the planted bugs that test them.
set -euo pipefail
cd "$(dirname "$0")/.."
export LC_ALL=C
{
  cat simulations/src/invariants/*.rs simulations/src/oracle.rs simulations/tests/planted.rs protocol/src/planted.rs
  grep -rh --include='*.rs' 'planted::has' node protocol simulations storage | sort
} | sha256sum | cut -d' ' -f1
