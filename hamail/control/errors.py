"""Refusals of the control server: an HTTP status, a code for programs, sentences for people."""

from http import HTTPStatus

from hamail.control.api import Problem
from hamail.model.ids import RequestId
from hamail.model.reason import Reason, Text, reason
from hamail.wording import say


class ApiError(Exception):
    """Carries what the client gets to see."""

    def __init__(
        self,
        status: HTTPStatus,
        code: str,
        error: Text,
        reasons: tuple[Text, ...] = (),
        request: RequestId = "",
        causes: tuple[Reason, ...] = (),
    ) -> None:
        """`causes` are the codes of reasons that are sentences already."""
        super().__init__(say(error))
        self.status = status
        self.why = reason("order.refused", what=error, why=causes or reasons)  # for the history
        causes = causes or tuple(why for why in reasons if isinstance(why, Reason))
        said = tuple(map(say, reasons))
        self.problem = Problem(code=code, error=say(error), reasons=said, causes=causes, request=request)


def bad_request(error: str, request: RequestId = "") -> ApiError:
    return ApiError(HTTPStatus.BAD_REQUEST, "bad_request", error, request=request)


def forbidden(error: str) -> ApiError:
    return ApiError(HTTPStatus.FORBIDDEN, "forbidden", error)


def not_found(error: str) -> ApiError:
    return ApiError(HTTPStatus.NOT_FOUND, "not_found", error)


def refused(
    error: Text, reasons: tuple[Text, ...], request: RequestId = "", causes: tuple[Reason, ...] = ()
) -> ApiError:
    """Nothing was changed."""
    return ApiError(HTTPStatus.CONFLICT, "refused", error, reasons, request, causes)


def not_done(error: Text, request: RequestId = "") -> ApiError:
    """Surely not done, for a reason that may pass."""
    causes = (error,) if isinstance(error, Reason) else ()
    return ApiError(HTTPStatus.SERVICE_UNAVAILABLE, "not_done", error, request=request, causes=causes)


def busy(error: str) -> ApiError:
    return ApiError(HTTPStatus.SERVICE_UNAVAILABLE, "busy", error)


def unknown_outcome(why: str, request: RequestId) -> ApiError:
    """The order may or may not take effect; the same request id may be sent again."""
    return ApiError(HTTPStatus.GATEWAY_TIMEOUT, "unknown_outcome", why, request=request)


def internal(error: str) -> ApiError:
    return ApiError(HTTPStatus.INTERNAL_SERVER_ERROR, "internal", error)
