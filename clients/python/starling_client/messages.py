"""Chooses what a notebook shows of the messages of a push."""

import json
import os
import re
from dataclasses import dataclass

from .binary import show

NOTICES = ("warning: ", "note: ")
# Only these show that a folder's data is uploaded.
PACKING = ("packed ", "left out ")


@dataclass
class PushMessages:
    temporary_folder: str
    # `None` shows all lines.
    prefixes: tuple[str, ...] | None
    is_visible: bool = False

    def __call__(self, line: str) -> None:
        is_continued = self.is_visible and line.startswith(" ")
        self.is_visible = self.prefixes is None or line.startswith(self.prefixes) or is_continued
        if self.is_visible:
            show(self.reworded(line))

    def reworded(self, text: str) -> str:
        """The user has no manifest, and has never seen the temporary folder."""
        text = re.sub(r"--max-batch (\d+)", r"max_batch=\1", text)
        text = text.replace("`--engine native`", '`engine="native"`')
        text = re.sub(r"`--json-outputs ([^`]+)`", lambda flag: f"`json_outputs={as_list(flag[1])}`", text)
        model = os.path.join(self.temporary_folder, "model")
        return text.replace(model + os.sep, "").replace(model, "the model").replace(self.temporary_folder + os.sep, "")


def as_list(names: str) -> str:
    return json.dumps(names.split(","), ensure_ascii=False)
