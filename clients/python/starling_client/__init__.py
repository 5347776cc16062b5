"""Pushes models to a Starling cluster, and sends it DataFrames.

import starling_client as starling

cluster = starling.connect()
cluster.push("churn", pipeline, sample=X_train, monitor=True)
cluster.predict("churn", X_new)
"""

from .cluster import Cluster, Version, connect
from .errors import BinaryNotFound, InvalidRequest, NotFound, PermissionDenied, RolledBack, StarlingError, Unavailable

__all__ = [
    "BinaryNotFound",
    "Cluster",
    "InvalidRequest",
    "NotFound",
    "PermissionDenied",
    "RolledBack",
    "StarlingError",
    "Unavailable",
    "Version",
    "connect",
]
