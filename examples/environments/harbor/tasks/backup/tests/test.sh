#!/bin/bash
reward=0
grep -q milk /app/notes.bak && cmp /app/notes.txt /app/notes.bak && reward=1
echo "$reward" >/logs/verifier/reward.txt
