"""Checks the arguments of the public API against their type annotations.

Python would otherwise give a wrong argument another meaning: `False` is no condition, `True` is the
number 1, `"false"` is true, and a string is a list of its characters.
"""

import functools
import inspect
import numbers
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from types import UnionType
from typing import Any, Literal, ParamSpec, TypeVar, Union, cast, get_args, get_origin

Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")
Class = TypeVar("Class", bound=type)
Predicate = Callable[[Any], bool]

# The abstract classes admit the numbers of other libraries, such as NumPy.
NUMBERS = {int: (int, numbers.Integral), float: (int, float, numbers.Real)}


def classes_for(annotation: Any) -> frozenset[type]:
    """Returns classes whose direct instances certainly have the type of an annotation."""
    if isinstance(annotation, TypeVar):
        return classes_for(annotation.__bound__)
    if get_origin(annotation) in (Union, UnionType):
        return frozenset().union(*map(classes_for, get_args(annotation)))
    if annotation is float:
        return frozenset([int, float])
    return frozenset([annotation] if isinstance(annotation, type) else [])


def predicate_for_items(annotation: Any) -> Predicate:
    """Returns a function that tests whether all items of a collection have a type."""
    classes = classes_for(annotation)
    is_item = predicate_for(annotation)
    return lambda items: classes.issuperset(map(type, items)) or all(map(is_item, items))


def predicate_for(annotation: Any) -> Predicate:
    """Returns a function that tests whether a value has the type of an annotation."""
    origin = get_origin(annotation)
    if isinstance(annotation, TypeVar):
        return predicate_for(annotation.__bound__)
    if origin is Literal:
        # The conversion to a message rejects an unknown name.
        return predicate_for(str)
    if origin in (Union, UnionType):
        members = [predicate_for(member) for member in get_args(annotation)]
        return lambda value: any(is_member(value) for is_member in members)
    if origin in (Mapping, dict):
        are_keys, are_items = map(predicate_for_items, get_args(annotation))
        return lambda value: (
            isinstance(value, Mapping) and are_keys(value) and are_items(value.values())
        )
    if origin is Iterable:
        are_items = predicate_for_items(*get_args(annotation))
        # Checking the items of an iterator would consume them.
        return lambda value: (
            isinstance(value, Iterable)
            and not isinstance(value, str | bytes)
            and (not isinstance(value, Collection) or are_items(value))
        )
    if classes := NUMBERS.get(annotation):
        return lambda value: isinstance(value, classes) and not isinstance(value, bool)
    return lambda value: isinstance(value, origin or annotation)


def checked(function: Callable[Parameters, Result]) -> Callable[Parameters, Result]:
    """Makes a function raise `TypeError` if an argument does not match its annotation."""
    parameters = inspect.signature(function).parameters
    predicates = {
        name: predicate_for(parameter.annotation)
        for name, parameter in parameters.items()
        if name != "self"
    }
    classes = {name: classes_for(parameters[name].annotation) for name in predicates}
    positional = [name for name, each in parameters.items() if each.kind is not each.KEYWORD_ONLY]
    is_variadic = any(each.kind is each.VAR_POSITIONAL for each in parameters.values())

    def check(args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        names = positional + positional[-1:] * len(args) if is_variadic else positional
        # The call itself rejects missing and surplus arguments.
        for name, value in (*zip(names, args, strict=False), *kwargs.items()):
            if name in classes and type(value) not in classes[name] and not predicates[name](value):
                expected = inspect.formatannotation(parameters[name].annotation)
                # The value is not quoted, because it can be large or secret.
                problem = f"must be {expected}, which this {type(value).__name__} is not"
                raise TypeError(f"argument {name!r} of {function.__qualname__} {problem}")

    def call(*args: Any, **kwargs: Any) -> Any:
        check(args, kwargs)
        return function(*args, **kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        check(args, kwargs)
        return await cast("Awaitable[Any]", function(*args, **kwargs))

    wrapper = call_async if inspect.iscoroutinefunction(function) else call
    return cast(Callable[Parameters, Result], functools.wraps(function)(wrapper))


def checked_methods(cls: Class) -> Class:
    """Applies `checked` to every public method of a class."""
    for name, member in list(vars(cls).items()):
        if inspect.isfunction(member) and not name.startswith("_"):
            setattr(cls, name, checked(member))
    return cls


def require_positive(**arguments: float | None) -> None:
    """Rejects numbers for which a request would read 0 as "not given"."""
    for name, value in arguments.items():
        if value is not None and not value > 0:
            raise ValueError(f"{name} must be positive, not {value}")


def require_delete_context(context: str | None) -> None:
    """Rejects an empty context, with which a delete would also remove siblings never seen."""
    if context == "":
        raise ValueError("context is empty; pass that of a read, or None to delete any value")
