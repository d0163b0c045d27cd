# Adds the GPU engines to the image of `make image`: Vulkan, llama.cpp, and vLLM with PyTorch. Building needs no GPU.
ARG BASE=starling
FROM ${BASE}

USER root
# Triton compiles with gcc and Python's headers at run time. NVIDIA's Vulkan driver needs libEGL and libXext.
RUN apt-get update \
 && apt-get install -y --no-install-recommends curl g++ libegl1 libgomp1 libvulkan1 libxext6 mesa-vulkan-drivers python3-dev python3-venv \
 && rm -rf /var/lib/apt/lists/* \
 && install -d -o 1000 /opt/starling

USER 1000:1000
# llama.cpp's release for ARM needs a newer glibc than Debian 12 has.
# The engines stay in the image, and a new volume on /data gets only these links.
RUN export HOME=/opt/starling STARLING_DATA=/opt/starling \
 && starling engine install \
 && { [ "$(uname -m)" != x86_64 ] || starling engine install llama.cpp; } \
 && mkdir -m 770 /data/engine \
 && ln -s /opt/starling/engine/env /opt/starling/engine/llama.cpp /data/engine/
ENV NVIDIA_DRIVER_CAPABILITIES=all
