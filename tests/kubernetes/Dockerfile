# The IMAGE of `make test-kubernetes`. BASE is the target `python` of deploy/Dockerfile.
ARG BASE=starling:python
FROM $BASE
USER root
RUN pip install --no-cache-dir pandas scikit-learn==1.9.1 skl2onnx==1.21.0 'tritonclient[grpc]==2.75.0' urllib3
USER starling
