"""Patches the constructors of gRPC's blocking and asyncio channels.

Tracers replace functions such as ``grpc.insecure_channel``, and programs import them by name. All
of those functions call the constructors. A channel that already exists keeps using DNS.
"""

from typing import Any, Final

lazy import grpc

from waypost.integrations._client_patches import balancer_for, is_service
lazy from waypost._base.protocol.calls.call_target import TARGET_HEADER
lazy from waypost.integrations.grpc._internals import expose_interceptors
lazy from waypost.integrations.grpc._named_channel import has_chosen_proxy
lazy from waypost.integrations.grpc._sync_channel import SyncChannel
lazy from waypost.integrations.grpc.aio import _AioChannel  # pyright: ignore[reportPrivateUsage]

# The parameters of an asyncio `Channel`. A blocking one lacks `interceptors`.
_PARAMETERS: Final = "target", "options", "credentials", "compression", "interceptors"


def install(module: Any, registry: Any) -> None:
    channel_class = module.Channel
    code = channel_class.__init__.__code__
    parameters = code.co_varnames[1 : code.co_argcount]  # The first is ``self``.
    if parameters not in (_PARAMETERS, _PARAMETERS[:-1]):
        raise TypeError("Channel has unknown parameters")

    def new(cls: Any, *arguments: Any, **keywords: Any) -> Any:
        """Return a balanced channel for a service, or else an ordinary, uninitialized channel.

        A balanced channel is no instance of ``cls``, so Python does not call ``__init__`` on it.
        """
        settings = dict(zip(_PARAMETERS, arguments, strict=False)) | keywords
        target = str(settings.pop("target", "")).removeprefix("dns:///").removeprefix("dns:")
        if (
            cls is not channel_class
            or not is_service(target)
            or _is_for_instance(settings["options"])
            or has_chosen_proxy(settings["options"])
        ):
            return object.__new__(cls)

        name = target.partition(":")[0].removesuffix(".")
        return _channel(module, name, registry, settings)

    channel_class.__new__ = staticmethod(new)


def _is_for_instance(options: Any) -> bool:
    """Return True if Waypost itself opens the channel, for one instance of a service.

    The host of an instance may end in ".waypost" too, but must not be balanced again. Waypost marks
    its own channels in their user agent.
    """
    return TARGET_HEADER in str(dict(options).get("grpc.secondary_user_agent"))


def _channel(module: Any, name: str, registry: Any, settings: dict[str, Any]) -> Any:
    api: Any = grpc
    if settings["credentials"] is not None:
        settings["credentials"] = api.ChannelCredentials(settings["credentials"])

    if "interceptors" not in settings:  # Only an asyncio channel has this parameter.
        return SyncChannel(api, name, balancer_for(registry), **settings)

    # A tracer has already added its interceptors to the arguments. Open the channels to instances
    # with the functions in ``module``, which tracers do not replace, so that it adds no more.
    settings["interceptors"] = list(settings["interceptors"] or ())
    channel = _AioChannel(module, name, balancer_for(registry), **settings)
    expose_interceptors(channel, settings["interceptors"])
    return channel
