"""Classifies image files with a Hugging Face model, whose files are in the folder `weights`."""

import io
from collections.abc import Mapping, Sequence

from PIL import Image
from transformers import pipeline
from transformers.image_utils import load_image

classifier = pipeline("image-classification", model="weights")

gray = io.BytesIO()
Image.new("RGB", (32, 32), "gray").save(gray, "PNG")
# A sample of `bytes` tells Starling that the model takes files and not text.
sample = {"image": [gray.getvalue()]}
independent_rows = True


class BadImage(ValueError):
    """Declines the request, which then does not count as an error of the model."""

    status_code = 400


def predict(inputs: Mapping[str, Sequence[bytes]]) -> dict[str, list[str | float]]:
    try:
        images = [load_image(Image.open(io.BytesIO(file))) for file in inputs["image"]]
    except (OSError, Image.DecompressionBombError) as error:
        raise BadImage("the file is not a readable image, or has too many pixels") from error
    best = [classes[0] for classes in classifier(images, top_k=1)]
    return {"label": [one["label"] for one in best], "score": [one["score"] for one in best]}
