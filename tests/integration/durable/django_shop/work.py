"""Tasks of `django.tasks`."""

import sys

from django.tasks import task

from cache.durable import Fatal


@task
def add(first, second=0):
    return first + second


@task(takes_context=True)
async def forward(context):
    return [context.task_result.id, (await add.aenqueue(1, 2)).id]


@task(takes_context=True)
def fails(context, times):
    if context.attempt <= times:
        raise ValueError(f"attempt {context.attempt}")
    return context.attempt


@task
def gives_up():
    raise Fatal("no")


@task
def exits():
    sys.exit("gone")
