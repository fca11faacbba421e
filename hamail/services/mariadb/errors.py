"""The two ways in which a request to MariaDB can fail."""

from hamail.ocf.codes import Code, Failure

# The error numbers of a refused login, including a locked account, an expired password and an unknown method.
LOGIN_DENIED_ERRORS = frozenset({1045, 1130, 1251, 1524, 1698, 1820, 1862, 2059, 4151})


class ServerUnresponsive(Failure):
    """The server is not there, or did not answer in time. The effect of the last statement is unknown."""

    def __init__(self, why: str) -> None:
        super().__init__(Code.UNKNOWN, f"MariaDB does not answer: {why}")


class MariadbError(Failure):
    """An error that the server has reported. `denied` is True if it has refused the login."""

    def __init__(self, number: int, text: str) -> None:
        self.number = number
        self.denied = self.number in LOGIN_DENIED_ERRORS
        if self.denied:
            text += ". Let root log in by unix_socket, as on a new Debian server, so that hamail can create its account"
        super().__init__(Code.GENERIC, f"MariaDB says: {text}")
