"""The model as a runtime of MLServer. It takes two matrices, which is faster than one input for each column."""

from pathlib import Path

import numpy as np
import pandas as pd
import scoring
from mlserver import MLModel
from mlserver.codecs import NumpyCodec
from mlserver.types import InferenceRequest, InferenceResponse


class Runtime(MLModel):  # type: ignore[misc]
    async def load(self) -> bool:
        self.score = scoring.load(Path.cwd())
        return True

    async def predict(self, payload: InferenceRequest) -> InferenceResponse:
        inputs = {tensor.name: tensor.data.root for tensor in payload.inputs}
        if "numbers" in inputs:
            rows = pd.DataFrame(np.reshape(inputs["numbers"], (-1, len(scoring.NUMBERS))), columns=scoring.NUMBERS)
            if "strings" in inputs:
                for index, name in enumerate(scoring.CATEGORIES):
                    rows[name] = inputs["strings"][index :: len(scoring.CATEGORIES)]
        else:
            rows = [{"text": text} for text in inputs["strings"]]
        return InferenceResponse(model_name=self.name, outputs=[NumpyCodec.encode_output("score", self.score(rows))])
