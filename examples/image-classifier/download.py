"""Downloads the model into `classifier/weights`, and copies scikit-learn's two sample photos to `photos`."""

import shutil
from pathlib import Path

from huggingface_hub import snapshot_download
from sklearn.datasets import load_sample_images

snapshot_download("microsoft/resnet-50", allow_patterns=["*.json", "*.safetensors"], local_dir="classifier/weights")
Path("photos").mkdir(exist_ok=True)
for photo in load_sample_images().filenames:
    shutil.copy(photo, "photos")
