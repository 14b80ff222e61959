"""Convert between Eureka's XML format and nested dictionaries.

Each dictionary key becomes an element, except that ``@name`` is an attribute and ``$`` is the text.
A list becomes a repeated element. Metadata keys can be arbitrary strings, so they are escaped in
the same way as by XStream, the serializer in Eureka's servers and Java clients: ``_`` becomes
``__``, ``$`` becomes ``_-``, and any other invalid character becomes ``_.`` followed by four
hexadecimal digits.

Input is parsed with expat. Document type declarations are rejected, which rules out entity
expansion and external entities. The depth and the number of elements are also limited.

Source: XStream's ``XmlFriendlyNameCoder``, and XML 1.0 (fifth edition), sections 2.2, 2.3 and 2.11.
"""

import re
from typing import Final
from xml.parsers import expat

import msgspec

from waypost._compat.eureka.bodies import CLASS, EMPTY_MAP, Fields
from waypost.errors import Invalid

# The maximum nesting depth of an XML document. A valid instance needs only four levels.
DEPTH_MAX: Final = 8

# The maximum number of elements in an XML document. The limit bounds parsing time and is high
# enough for an instance with a lot of metadata.
ELEMENTS_MAX: Final = 1_024

# The maximum length of an element name. Longer metadata keys are omitted from XML responses. Java's
# XML parser rejects a document with a longer name (`jdk.xml.maxXMLNameLimit`).
NAME_CHARS_MAX: Final = 1_000

METADATA: Final = "metadata"

# The elements whose attributes the parser keeps.
_WITH_ATTRIBUTES: Final = ("port", "securePort", "dataCenterInfo")

_NOT_IN_XML = re.compile("[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")
_SPECIAL = re.compile('[&<>"\r\t\n]')
_IN_TEXT: Final = {"&": "&amp;", "<": "&lt;", ">": "&gt;", "\r": "&#13;"}
_IN_ATTRIBUTE: Final = {**_IN_TEXT, '"': "&quot;", "\t": "&#9;", "\n": "&#10;"}
_NOT_IN_NAME = re.compile(r"^[^A-Za-z]|[^A-Za-z0-9.-]")
_SHORT_CODES: Final = {"_": "__", "$": "_-"}
_SHORT_CHARS: Final = {"__": "_", "_-": "$"}
_NAME_ESCAPE = re.compile(r"__|_-|_\.([0-9A-Fa-f]{4})")


# Encoding


def element(name: str, value: object) -> str:
    """Encode a value as an XML element. A list is encoded as one element per item."""
    if isinstance(value, list):
        items: list[object] = value  # pyright: ignore[reportUnknownVariableType]
        return "".join(element(name, item) for item in items)
    if not isinstance(value, dict):
        return f"<{name}>{_escaped(str(value), _IN_TEXT)}</{name}>"

    fields: Fields = value  # pyright: ignore[reportUnknownVariableType]
    if name == METADATA:
        return _metadata(fields)

    attributes = ""
    content = ""
    for key, inner in fields.items():
        if key.startswith("@"):
            attributes += f' {key[1:]}="{_escaped(str(inner), _IN_ATTRIBUTE)}"'
        elif key == "$":
            content += _escaped(str(inner), _IN_TEXT)
        else:
            content += element(key, inner)
    return f"<{name}{attributes}>{content}</{name}>"


def _metadata(pairs: Fields) -> str:
    if pairs == {CLASS: EMPTY_MAP}:
        return f'<metadata class="{EMPTY_MAP}"/>'
    named = ((encode_name(key), str(value)) for key, value in pairs.items())
    shown = "".join(element(name, text) for name, text in named if len(name) <= NAME_CHARS_MAX)
    return f"<metadata>{shown}</metadata>"


def _escaped(text: str, codes: dict[str, str]) -> str:
    text = _NOT_IN_XML.sub("\ufffd", text)
    return _SPECIAL.sub(lambda match: codes.get(match[0], match[0]), text)


def encode_name(key: str) -> str:
    """Escape a metadata key so that it is a valid element name."""
    return _NOT_IN_NAME.sub(_escape_char, key)


def _escape_char(char: re.Match[str]) -> str:
    """Return XStream's escape for a character, with one code for each UTF-16 unit."""
    units = char[0].encode("utf-16-be", "surrogatepass").hex(" ", 2).split()
    return _SHORT_CODES.get(char[0]) or "".join(f"_.{unit}" for unit in units)


def decode_name(name: str) -> str:
    if "_" not in name:
        return name
    decoded = _NAME_ESCAPE.sub(_unescape_char, name)
    # Join the surrogate pairs that encode characters outside the Basic Multilingual Plane.
    return decoded.encode("utf-16", "surrogatepass").decode("utf-16", "replace")


def _unescape_char(code: re.Match[str]) -> str:
    return _SHORT_CHARS.get(code[0]) or chr(int(code[1], 16))


# Decoding


class _OpenElement(msgspec.Struct, eq=False):
    name: str
    attributes: Fields
    fields: Fields = {}
    text: str = ""


class _Reader:
    """Builds nested dictionaries from expat's events.

    ``_open`` is the stack of unfinished elements. An element that ends becomes a field of its
    parent. When the root element ends, ``root`` and ``root_fields`` get its name and fields.
    """

    def __init__(self) -> None:
        self._open: list[_OpenElement] = []
        self._elements = 0
        self.root = ""
        self.root_fields: Fields = {}

    def start(self, name: str, attributes: dict[str, str]) -> None:
        self._elements += 1
        if self._elements > ELEMENTS_MAX or len(self._open) >= DEPTH_MAX:
            raise Invalid(
                f"The XML document is too complex. It may have at most {ELEMENTS_MAX} elements, "
                f"nested at most {DEPTH_MAX} levels deep.",
                field="body",
            )

        retained: Fields = {}
        if self._open and self._open[-1].name == METADATA:
            name = decode_name(name)
        elif name in _WITH_ATTRIBUTES:
            retained = {f"@{key}": value for key, value in attributes.items()}
        self._open.append(_OpenElement(name, retained))

    def text(self, text: str) -> None:
        self._open[-1].text += text

    def end(self, name: str) -> None:
        done = self._open.pop()
        value: object
        if done.fields:
            value = {**done.attributes, **done.fields}
        elif done.attributes:
            value = {**done.attributes, "$": done.text}
        else:
            value = done.text

        if self._open:
            self._open[-1].fields[done.name] = value
        else:
            self.root = name
            self.root_fields = done.fields


def parse(body: bytes) -> tuple[str, Fields]:
    """Parse an XML document and return the name and the fields of its root element."""
    reader = _Reader()
    parser = expat.ParserCreate()
    parser.buffer_text = True
    parser.StartElementHandler = reader.start
    parser.EndElementHandler = reader.end
    parser.CharacterDataHandler = reader.text
    parser.StartDoctypeDeclHandler = _refuse
    parser.EntityDeclHandler = _refuse
    parser.ExternalEntityRefHandler = _refuse

    try:
        parser.Parse(body, True)
    except expat.ExpatError as error:
        raise Invalid(f"The body is not valid XML: {error}", field="body") from None
    # The parser raises these errors if the document declares an unknown encoding.
    except (ValueError, LookupError) as error:
        raise Invalid(f"The XML body cannot be decoded: {error}", field="body") from None
    return reader.root, reader.root_fields


def _refuse(*_: object) -> int:
    raise Invalid(
        "Document type declarations are not allowed. Send only the <instance> element.",
        field="body",
    )
