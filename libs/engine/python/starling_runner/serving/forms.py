"""The form in which `predict` gets its input: that of the sample."""

from ..errors import NotServable


def is_of_pandas(value):
    """Whether it is a DataFrame or a Series. pandas itself may be missing."""
    return type(value).__module__.partition(".")[0] == "pandas"


def form_of(sample, tensors):
    """`tensors` is the module that reads and writes them, arrays or lists."""
    if is_of_pandas(sample):
        from .columns import Table

        return Table.of(sample)
    if hasattr(sample, "columns"):
        raise NotServable("`sample` is a table of another library; give a DataFrame of pandas, a dict or an array")
    return Named(sample, tensors) if isinstance(sample, dict) else Alone(tensors)


class Tensors:
    """Defaults for the forms that are not a DataFrame, which columns.py converts."""

    is_table = False
    takes_blocks = False
    optional = open_lengths = frozenset()

    def split(self, sample):
        return [sample]

    def correction(self):
        return None


class Named(Tensors):
    """A dict of tensors."""

    def __init__(self, sample, tensors):
        self.names = list(sample)
        self.tensors = tensors

    def parts(self, sample):
        return {str(name): self.tensors.tensor(sample[name]) for name in self.names}

    def first_rows(self, sample, count):
        return {name: values[:count] for name, values in sample.items()}

    def build(self, parts):
        return dict(zip(self.names, parts))


class Alone(Tensors):
    """One tensor. Its input is called `input`."""

    def __init__(self, tensors, is_table=False):
        self.is_table = is_table
        self.tensors = tensors

    def parts(self, sample):
        return {"input": self.tensors.tensor(sample)}

    def first_rows(self, sample, count):
        return sample[:count]

    def build(self, parts):
        return parts[0]
