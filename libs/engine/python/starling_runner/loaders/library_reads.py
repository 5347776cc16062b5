"""Reports the paths that libraries get for files that they open in C, where no audit event shows them."""

import functools
import os
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any

# The class and its method that takes a path, by their module. LightGBM also opens its file in Python.
LOADERS = {
    "xgboost.core": ("Booster", "load_model"),
    "catboost.core": ("CatBoost", "load_model"),
    "onnxruntime.capi.onnxruntime_inference_collection": ("InferenceSession", "__init__"),
    "pyarrow.parquet.core": ("ParquetDataset", "__init__"),
}


class LibraryReads:
    """A finder of modules that wraps each loader once its module is imported. `note` takes an audit event."""

    def __init__(self, note: Callable[[str, tuple[Any, ...]], None]) -> None:
        self.note = note
        self.wrapped: list[tuple[type, str, Any, Any]] = []
        self.is_active = True
        for name in LOADERS.keys() & sys.modules.keys():
            self.wrap(sys.modules[name])
        sys.meta_path.insert(sys.meta_path.index(PathFinder), self)

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: Any = None) -> ModuleSpec | None:
        spec: Any = PathFinder.find_spec(name, path, target) if name in LOADERS and self.is_active else None
        if spec and spec.has_location:
            execute = spec.loader.exec_module

            def execute_and_wrap(module: Any) -> None:
                execute(module)
                self.wrap(module)

            spec.loader.exec_module = execute_and_wrap
        return spec or None

    def wrap(self, module: Any) -> None:
        class_name, name = LOADERS.get(module.__name__, ("", ""))
        owner = getattr(module, class_name, None)
        if not self.is_active or owner is None or (method := vars(owner).get(name)) is None:
            return

        @functools.wraps(method)
        def noting(*arguments: Any, **keywords: Any) -> Any:
            for value in (*arguments, *keywords.values()) if self.is_active else ():
                if isinstance(value, (str, os.PathLike)):
                    self.note("open", (os.path.expanduser(value), "r", os.O_RDONLY))
            return method(*arguments, **keywords)

        setattr(owner, name, noting)
        self.wrapped.append((owner, name, method, noting))

    def stop(self) -> None:
        self.is_active = False
        for owner, name, method, wrapper in self.wrapped:
            # The model may have replaced the method since.
            if vars(owner).get(name) is wrapper:
                setattr(owner, name, method)
