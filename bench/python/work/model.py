"""A function that keeps its core busy for 0.4 ms. As a script, prints how often a loop calls it in a second."""

from time import perf_counter

SECONDS = 0.0004
sample = [1.0]
independent_rows = True


def predict(numbers):
    end = perf_counter() + SECONDS
    while perf_counter() < end:
        pass
    return numbers


if __name__ == "__main__":
    calls, begun = 2_500, perf_counter()
    for _ in range(calls):
        predict(sample)
    print(calls / (perf_counter() - begun))
