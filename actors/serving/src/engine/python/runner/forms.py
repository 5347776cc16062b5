"""The form in which `predict` gets its input: that of the sample."""

from .errors import NotServable


def is_of_pandas(value):
    """Whether it is a DataFrame or a Series. pandas itself may be missing."""
    return type(value).__module__.partition(".")[0] == "pandas"


def form_of(sample, tensors):
    """`tensors` is the module that reads and writes them, arrays or lists."""
    if is_of_pandas(sample):
        return Table(sample)
    if hasattr(sample, "columns"):
        raise NotServable("`sample` is a table of another library; give a DataFrame of pandas, a dict or an array")
    return Named(sample, tensors) if isinstance(sample, dict) else Alone(tensors)


class Table:
    """A DataFrame of pandas, with an input for each column."""

    is_table = True

    def __init__(self, sample):
        import pandas

        if not hasattr(sample, "columns"):
            raise NotServable("`sample` is a Series; give a DataFrame, for example by .to_frame()")
        if not sample.columns.is_unique:
            raise NotServable("`sample` has two columns of one name")
        self.pandas = pandas
        self.columns = sample.columns
        self.types = list(sample.dtypes)
        self.takes_blocks = not any(hasattr(type, "categories") for type in self.types)

    def parts(self, table):
        return {str(name): self.values(table[name]) for name in self.columns}

    def values(self, column):
        if hasattr(column.dtype, "categories"):
            column = column.astype(column.dtype.categories.dtype)
        return column.to_numpy()

    def first_rows(self, table, count):
        return table.head(count)

    def build(self, parts):
        columns = zip(self.columns, parts, self.types)
        return self.pandas.DataFrame({name: self.column(name, values, type) for name, values, type in columns})

    def build_from_block(self, block):
        """Makes all columns from one array, with a row for each of them. That takes a tenth of the time."""
        return self.pandas.DataFrame(block.T, columns=self.columns, copy=False)

    def column(self, name, values, type):
        if not hasattr(type, "categories"):
            return values
        column = self.pandas.Categorical(values, dtype=type)
        for value, code in zip(values, column.codes):
            # pandas takes other values for missing ones.
            if code < 0 and value == value and value != "":
                raise ValueError(f"{value!r} is not among the categories of '{name}'")
        return column


class Named:
    """A dict of tensors."""

    is_table = False
    takes_blocks = False

    def __init__(self, sample, tensors):
        self.names = list(sample)
        self.tensors = tensors

    def parts(self, sample):
        return {str(name): self.tensors.tensor(sample[name]) for name in self.names}

    def first_rows(self, sample, count):
        return {name: values[:count] for name, values in sample.items()}

    def build(self, parts):
        return dict(zip(self.names, parts))


class Alone:
    """One tensor. Its input is called `input`."""

    is_table = False
    takes_blocks = False

    def __init__(self, tensors):
        self.tensors = tensors

    def parts(self, sample):
        return {"input": self.tensors.tensor(sample)}

    def first_rows(self, sample, count):
        return sample[:count]

    def build(self, parts):
        return parts[0]
