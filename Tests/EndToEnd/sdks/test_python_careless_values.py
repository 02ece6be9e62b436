"""More careless programs: values that change in JSON, state in objects, and failures that a handler inspects or replaces."""

import asyncio
import contextlib
import contextvars
import dataclasses
import decimal
import functools
import io
import itertools
import random
import sqlite3
import tempfile
import time
from datetime import datetime, timedelta
from pathlib import PurePath
from uuid import uuid4

import httpx
import pydantic
import pytest
from hypha_cluster import Client, Retry, StepFailed, call, gather, restart, step, storable

from support.durable_engine import Execution, do, echo, fail

# Values that change in JSON


@dataclasses.dataclass
class Bill:
    total: int

    def __post_init__(self):
        self.total += 5


@dataclasses.dataclass
class Lines:
    lines: list[str]

    def __post_init__(self):
        self.lines.append("fee")


@dataclasses.dataclass
class Due:
    at: datetime

    def __post_init__(self):
        self.at += timedelta(days=30)


class Price(pydantic.BaseModel):
    cents: int = 0
    discount: int = pydantic.Field(0, exclude=True)
    _tax: int = 0

    @pydantic.field_validator("cents")
    @classmethod
    def from_euros(cls, euros):
        return euros * 100

    def taxed(self):
        self._tax = 5
        return self


@pytest.mark.parametrize("value", [Bill(100), [Bill(100)], Lines([]), Due(datetime(2027, 1, 1)), Price(cents=5), Price(discount=5), Price().taxed()], ids=repr)
def test_a_value_that_would_change_is_kept_by_a_step_and_refused_elsewhere(value):
    def quote() -> type(value):
        return value

    storable(Bill)
    assert Execution().value(lambda: step(quote).result()) == value
    for operation in (lambda: call("pay", value), lambda: restart(value)):
        assert "would change on its way through JSON" in Execution().run(lambda it=operation: it().result()).error["message"]
    with Client("http://127.0.0.1:1") as client, pytest.raises(TypeError, match="would change"):
        client.send_message("order", value)


# The identity of objects


class Customer:
    def __init__(self, name):
        self._who = name
        self._created = time.time()

    def charge(self):
        return "receipt"

    __call__ = charge


@dataclasses.dataclass(frozen=True)
class Account:
    number: int

    def charge(self):
        return "receipt"


def charging(name):
    return lambda: str(name)


PAYMENTS = {
    "method": lambda name: [Customer(name).charge],
    "row": lambda name: [Customer({"name": name}).charge],
    "nested": lambda name: [Customer(Customer(name)).charge],
    "number": lambda name: [Account(ord(name[0])).charge],
    "path": lambda name: [PurePath(name).as_posix],
    "callable": lambda name: [Customer(name)],
    "argument": lambda name: [Customer.charge, Customer(name)],
    "callback": lambda name: [callable, Customer(name).charge],
    "partial": lambda name: [functools.partial(Customer(name).charge)],
    "factory": lambda name: [charging(name)],
}


@pytest.mark.parametrize("form", PAYMENTS)
def test_private_state_tells_bob_from_ann(form):
    def paying(*names):
        return lambda: [step(*PAYMENTS[form](name), name="pay").result() for name in names]

    execution = Execution().crash(paying("ann", "bob"), after="pay#1")
    assert "pay#1 has other arguments" in execution.bug(paying("bob"))
    assert len(execution.value(paying("ann", "bob"))) == 2


def test_a_random_key_that_is_also_an_argument_does_not_pay_again():
    (execution := Execution()).value(function := lambda: do("pay", key := uuid4(), key=key).result())
    assert "a key must be the same in every run" in execution.bug(function) and len(execution.begun) == 1


# Objects that steps change


class Cart:
    def __init__(self):
        self.total = 0
        self._items = []

    def add(self, price):
        self.total += price
        self._items.append(price)

    def checkout(self):
        paid = sum(self._items)
        self._items = []
        return paid


def http_client():
    visits = itertools.count()
    return httpx.Client(transport=httpx.MockTransport(lambda _: httpx.Response(404, json={"a": 1}, headers={"set-cookie": f"visit={next(visits)}"})))


def fetch(client):
    return client.get("http://shop.test/").status_code


async def a_total():
    await step((cart := Cart()).add, 5)
    await do("pay", cart.total)


async def a_checkout():
    cart = Cart()
    await step(cart.add, 5)
    await step(cart.checkout, name="pay")


async def a_branch():
    cart = Cart()

    async def fill():
        await step(cart.add, 5)

    await gather(fill())
    await do("pay", cart.total)


async def a_list():
    prices = []
    await step(prices.append, 5)
    await do("pay", prices)


async def a_buffer():
    buffer = io.StringIO()
    await step(print, "row", file=buffer)
    await do("pay", buffer.getvalue())


async def a_random_generator():
    generator = random.Random(1)
    await step(generator.random)
    await do("pay", generator.random())


async def a_queue():
    prices = asyncio.Queue()
    await step(prices.put, 5)
    await do("pay", prices.qsize())


async def a_login():
    def login(client):
        client.headers["Authorization"] = "token"

    with http_client() as client:
        await step(login, client)
        await step(fetch, client, name="pay")


def a_transaction(commits=False):
    def insert(connection, amount):
        connection.execute("insert into entries values (?)", [amount])
        if commits:
            connection.commit()

    with tempfile.NamedTemporaryFile() as file, contextlib.closing(sqlite3.connect(file.name)) as connection:
        connection.execute("create table entries (amount)")
        step(insert, connection, -5).result()
        step(insert, connection, 5, name="pay").result()


@pytest.mark.parametrize("function", [a_total, a_checkout, a_branch, a_list, a_buffer, a_random_generator, a_queue, a_login, a_transaction])
def test_a_change_that_a_replay_would_lose_stops_every_run(function):
    execution = Execution()
    for _ in range(2):
        assert "has changed" in execution.bug(function) and "pay#1" not in execution.begun


@dataclasses.dataclass
class Shop:
    cart: Cart | None = None
    cache: dict = dataclasses.field(default_factory=dict)

    def buy(self, price):
        self.cart.add(price)

    def price(self, item):
        return self.cache.setdefault(item, 1)


CHANGES = {
    "receiver": (lambda shop: step(shop.cart.add, 5), "Cart._items"),
    "nested": (lambda shop: step(shop.buy, 5), "Shop.cart"),
    "argument": (lambda shop: step(Shop.price, shop, "a"), "Shop.cache"),
    "captured": (lambda shop: step(lambda: shop.buy(5), name="buy"), "Shop.cart"),
}


@pytest.mark.parametrize("form", CHANGES)
def test_a_changed_attribute_is_named_although_nothing_reads_it(form):
    change, attribute = CHANGES[form]
    execution = Execution()
    for _ in range(2):
        assert f"has changed `{attribute}`" in execution.bug(lambda: change(Shop(Cart())).result())


def test_a_variable_of_a_callback_is_named():
    def function():
        done = []

        def report():
            done.append(1)

        step(lambda it: it(), report, name="work").result()

    message = Execution().bug(function)
    assert "has changed `done` through report()" in message and "__transient__" not in message


async def add_slowly(cart, price):
    await asyncio.sleep(0)
    if price:
        cart.add(price)
    await asyncio.sleep(0.1)


def add_in_thread(cart, price):
    asyncio.run(add_slowly(cart, price))


def add_around_a_step(cart, price):
    cart.add(do("inner", price).result())


async def other_branch(cart):
    cart.add(await do("other", 1))


def add_and_fail(cart):
    if not cart.total:
        cart.add(5)
        fail()


HIDDEN_CHANGES = {
    "beside a step": lambda cart: gather(step(add_slowly, cart, 5), do("other")),
    "in a thread": lambda cart: gather(step(add_in_thread, cart, 5), do("other")),
    "beside a branch": lambda cart: gather(step(add_slowly, cart, 5), other_branch(cart)),
    "in a task": lambda cart: asyncio.gather(step(add_slowly, cart, 5), do("other")),
    "around a step": lambda cart: step(add_around_a_step, cart, 5),
    "failed step": lambda cart: step(add_and_fail, cart),
    "failed try": lambda cart: step(add_and_fail, cart, retry=Retry(first=0)),
}


@pytest.mark.parametrize("form", HIDDEN_CHANGES)
def test_other_operations_and_failures_do_not_hide_a_change(form):
    async def function():
        with contextlib.suppress(ConnectionError):
            await HIDDEN_CHANGES[form](Cart())

    execution = Execution()
    for _ in range(2):
        assert "has changed `Cart._items`" in execution.bug(function)


@pytest.mark.parametrize("read", [add_slowly, add_in_thread])
def test_a_step_is_not_blamed_for_a_change_beside_it(read):
    async def function():
        cart, log = Cart(), Cart()
        await gather(step(read, cart, 0), other_branch(cart))
        await gather(step(read, cart, 0), do("first"), lambda: cart.add(1), limit=2)
        await gather(step(read, log, 0), step(log.add, 1, compare=False))
        return cart.total

    assert Execution().replayed(function) == 2


USER = contextvars.ContextVar("user", default="nobody")


def login():
    USER.set("ann")


async def slow_login():
    await do("check")
    login()


@pytest.mark.parametrize("body", [login, slow_login])
@pytest.mark.parametrize("timeout", [None, 30])
def test_a_step_must_not_leave_a_context_variable_changed(body, timeout):
    async def function():
        await step(body, timeout=timeout)

    for it in (function, lambda: step(body, timeout=timeout).result()):
        execution = Execution()
        for _ in range(2):
            assert "has changed the context variable `user`" in execution.bug(it)


def test_other_changes_of_the_context_stay_in_their_step(monkeypatch):
    imported = contextvars.ContextVar("span", default=None)
    monkeypatch.setattr(httpx, "span", imported, raising=False)

    def body():
        USER.reset(USER.set("ann"))
        USER.set("nobody")
        imported.set(1)
        decimal.setcontext(decimal.Context(prec=3))

    def function():
        step(body).result()
        step(login, compare=False).result()
        return USER.get(), imported.get(), decimal.getcontext().prec

    assert Execution().replayed(function) == ("nobody", None, 28)


def test_the_timeout_of_a_client_may_change():
    class Api(Customer):
        def __init__(self, timeout):
            self.timeout = timeout

    def function(api):
        return step(api.charge).result(), step(Api.charge, api).result()

    execution = Execution()
    assert execution.value(lambda: function(Api(5))) == execution.value(lambda: function(Api(30)))


class Service:
    def __init__(self, url, cache=None):
        self.url = url
        self._cache = cache or {}
        self._pool = []
        self._token = None
        self.calls = 0

    def _request(self):
        self._token = self._token or str(uuid4())
        self._pool.append(self._pool.pop() if self._pool else object())
        return 1

    def price(self, item):
        self.calls += 1
        if item not in self._cache:
            self._cache[item] = self._request()
        return self._cache[item]

    def stock(self, item):
        self.calls += 1
        return self._cache.setdefault((item, "stock"), self._request())

    def close(self):
        self._pool.clear()


class LocalService(Service):
    __transient__ = ("_cache", "_pool", "_token", "calls")


class LocalShop(Shop):
    __transient__ = ("cache",)


SERVICE, SHARED_CART, SHOP = Service("shop"), Cart(), Shop()


async def dataclass_caches():
    for shop, item in itertools.product((LocalShop(), SHOP), "aab"):
        await step(Shop.price, shop, item)


async def services():
    for service in (LocalService("shop"), SERVICE):
        for item in "aab":
            await step(service.price, item)
            await step(Service.stock, service, item)
        service.close()


async def a_global_store():
    await step(SHARED_CART.add, 5)
    shop = Shop(SHARED_CART)
    await step(shop.buy, 5)
    return await step(SHARED_CART.checkout)


async def a_client_with_cookies():
    client = http_client()
    await step(fetch, client)
    await step(lambda: client.post("http://shop.test/").text, name="post")
    await step(fetch, client)
    await step(client.close)


@pytest.mark.parametrize("function", [services, dataclass_caches, a_global_store, a_client_with_cookies, lambda: a_transaction(commits=True)])
def test_state_that_a_replay_does_not_need_is_allowed(function):
    Execution().replayed(function)


# Failures


@pytest.mark.parametrize("has_cause", [True, False])
def test_retry_continues_at_a_failure_that_a_handler_has_replaced(has_cause):
    def function(ship):
        do("pay").result()
        try:
            step(ship, name="ship").result()
        except ConnectionError as error:
            raise RuntimeError("shipping has failed") from (error if has_cause else None)

    failed = (execution := Execution()).run(lambda: function(fail))
    assert (failed.error["code"], failed.error["step"], failed.error["type"]) == ("failed", "ship#1", "RuntimeError")
    execution.retry(failed)
    execution.value(lambda: function(echo))
    assert execution.begun == ["pay#1", "ship#1", "ship#1"]


def test_a_handler_can_read_the_response():
    async def function():
        try:
            await step(lambda: http_client().get("http://shop.test/").raise_for_status(), name="get")
        except httpx.HTTPStatusError as error:
            return error.response.status_code, error.response.json()

    assert (execution := Execution()).replayed(function) == (404, {"a": 1}) and "visit=" not in str(execution.entries)


class Declined(Exception):
    card = None


@pytest.mark.parametrize("name", ["card", "bank"])
def test_an_attribute_that_was_not_recorded_is_explained(name):
    def charge():
        error = Declined()
        error.card = error.bank = object()
        raise error

    async def function():
        try:
            await step(charge)
        except StepFailed as error:
            return getattr(error, name)

    assert f"charge#1 has no attribute `{name}`: it is rebuilt" in Execution().bug(function)


def test_a_large_exception_group_stays_a_group_and_shows_its_gap():
    def check_all():
        raise ExceptionGroup("invalid rows", [ValueError(f"row {number}") for number in range(500)])

    async def function():
        try:
            await step(check_all)
        except ExceptionGroup as group:
            known, others = group.split(ValueError)
            return len(known.exceptions), str(others.exceptions[0])

    count, gap = Execution().value(function)
    assert count > 30 and gap.startswith(f"{500 - count} more exceptions were not recorded")


def test_a_failure_keeps_the_attributes_of_a_class_that_its_step_has_defined():
    classes = []

    def refuse():
        class Refusal(Exception):
            status_code = 400

        classes.append(Refusal)
        raise Refusal

    async def function():
        try:
            await step(refuse, compare=False)
        except StepFailed as error:
            return error.status_code

    execution = Execution()
    assert execution.value(function) == 400
    # Another process, or this one after a garbage collection, does not find the class.
    classes[0].__qualname__ = "Gone"
    assert execution.value(function) == 400
