FROM debian:stable-slim
WORKDIR /app
COPY notes.txt .
