#!/bin/bash
reward=0
[ -d /app/reports ] && reward=1
echo "$reward" >/logs/verifier/reward.txt
