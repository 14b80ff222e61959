r"""Fills in the variables of a command, so that no shell in it reads a value as code.

In a shell's script, ``$NAME`` becomes a reference to ``$_WAYPOST_VALUE_NAME``, which the shell gets
from its environment. The name is private, because the script or the shell itself may assign NAME,
as ``cd`` does with PWD.

Each variable first becomes a placeholder in the text. ``_Reader`` then notes the quotes around each
placeholder, once for every shell that reads it, and those decide how the reference is written::

    echo "$A" '$A'       echo "${_WAYPOST_VALUE_A?}" ''"${_WAYPOST_VALUE_A?}"''
    sh -c "echo $A"      sh -c "echo \${_WAYPOST_VALUE_A?}"

A placeholder for which no shell has a note gets the value itself. That is right for an ordinary
argument, and for a script that is only one variable. In any other place, the value must have only
characters that mean nothing to a shell (``_PLAIN``).
"""

import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import dropwhile
from typing import Final, NamedTuple

from waypost._apps.file import variables
from waypost._apps.file.shell_words import Script, scripts_in
from waypost._apps.file.variables import Environment

_PREFIX: Final = "_WAYPOST_VALUE_"

# The number of a placeholder stands between null characters, which a command cannot have.
_PLACEHOLDER: Final = r"\x00(\d+)\x00"

_UNKNOWN: Final = "_"  # Stands for the result of an expansion that the shell makes itself.

_PLAIN: Final = re.compile(r"[\w@%+=:,./-]*")

# Bash 5.2 runs the command in a value such as "a[$(id)]" if the value reaches arithmetic or names a
# variable, as in `printf -v`. That can happen anywhere in a script, through its own variables.
_SUBSCRIPT_WITH_COMMAND: Final = re.compile(r"\w\[.*(\$[({]|`.*`).*\]", re.DOTALL)

# Matches a plain value such as "MODE=fast", but not Base64 with its padding.
_ASSIGNMENT: Final = re.compile(rf"(?P<start>{variables.NAME.pattern}=)(?=[^=]){_PLAIN.pattern}")

# Matches ~USER and {FROM..TO}, which the shell expands before its variables.
_EXPANDED_EARLY: Final = rf"(?<![^\s=:])~{_PLACEHOLDER}|\{{[\w\x00-]+(\.\.[\w\x00-]+)+\}}"

# Matches a word that can precede the name of a command.
_BEFORE_NAME: Final = re.compile(
    r"[!{]|if|then|elif|else|while|until|do|time|command|builtin|\w+=.*", re.DOTALL
)


class ExpandedCommand(NamedTuple):
    words: tuple[str, ...]
    env: dict[str, str]  # The variables that its scripts refer to.
    refusal: str  # The text of an error if a shell could read a value as code, or "".


def expanded_command(words: Sequence[str], known: Environment, env_file: str) -> ExpandedCommand:
    """Replace the variables in a command, or raise ``Invalid`` if one has no value."""
    placeholders = _Placeholders()
    texts = [variables.expanded(word, known, env_file, placeholders.add) for word in words]

    for script in placeholders.scripts_in(texts):
        if script.position is not None:
            text = texts[script.position]
            texts[script.position] = _read_script(text, script, placeholders, can_edit=True)

    filled = tuple(placeholders.filled(text) for text in texts)
    env = {
        _PREFIX + placeholder.name: placeholder.value
        for placeholder in placeholders.all
        if placeholder.notes
    }
    refusal = next(
        (placeholder.refusal for placeholder in placeholders.all if placeholder.refusal), ""
    )
    return ExpandedCommand(filled, env, refusal)


class _Quotes(Enum):
    NONE = auto()
    SINGLE = auto()
    DOLLAR_SINGLE = auto()  # $'...'
    DOUBLE = auto()
    DOCUMENT = auto()  # A here-document


class _Note(NamedTuple):
    """How one shell reads the text around a placeholder."""

    quotes: _Quotes
    shell: str
    backticks: int  # The number of `...` around the placeholder.
    follows_backslash: bool

    def reference(self, name: str) -> str:
        """Return the text for which the shell inserts a variable's value."""
        # With "?", the shell fails if a program before it has cleared the environment.
        reference = f"${{{name}?}}"
        match self.quotes:
            case _Quotes.NONE if self.shell == "zsh":  # It splits a value only on request.
                return self._placed(f"${{={name}?}}")
            case _Quotes.SINGLE:
                return self._placed(f"'\"{reference}\"'")
            case _Quotes.DOLLAR_SINGLE:
                return self._placed(f"'\"{reference}\"$'")
            case _:
                return self._placed(reference)

    def literal(self, text: str) -> str:
        """Return the text that the shell passes on as ``text``."""
        match self.quotes:
            case _Quotes.NONE:
                return self._placed(shlex.quote(text))
            case _Quotes.SINGLE:
                return self._placed(text.replace("'", r"'\''"))
            case _Quotes.DOLLAR_SINGLE:
                return self._placed(_escaped(text, "'"))
            case _Quotes.DOUBLE:
                return self._placed(_escaped(text, '$`"'))
            case _Quotes.DOCUMENT:
                return self._placed(_escaped(text, "$`"))

    def _placed(self, text: str) -> str:
        if self.follows_backslash:  # Give it something else to escape.
            text = ("\n" if self.quotes is _Quotes.NONE else "\\") + text
        for _ in range(self.backticks):
            text = _escaped(text, "`")
        return text


def _escaped(text: str, special: str) -> str:
    return re.sub(rf"[\\{special}]", r"\\\g<0>", text)


@dataclass(slots=True)
class _Placeholder:
    name: str
    value: str
    notes: list[_Note] = field(default_factory=list[_Note])  # The outermost shell's is first.
    refusal: str = ""
    assigns: str = ""  # The start of a value that is an assignment, such as "MODE=".

    @property
    def text(self) -> str:
        if not self.notes:
            return self.value

        *outer_notes, innermost = self.notes
        if self.assigns:  # A shell finds assignments before it expands anything.
            text = f"{self.assigns}${{{_PREFIX}{self.name}#*=}}"
        else:
            text = innermost.reference(_PREFIX + self.name)
        for note in reversed(outer_notes):
            text = note.literal(text)
        return text

    def require_plain(self, reason: str, fix: str) -> None:
        if not _PLAIN.fullmatch(self.value):
            self.refusal = (
                f"A shell could run the value of ${self.name} as code, because {reason}. "
                f"{fix.replace('NAME', self.name)}"
            )


class _Placeholders:
    """The placeholders of one command."""

    def __init__(self) -> None:
        self.all = list[_Placeholder]()

    def add(self, name: str, value: str) -> str:
        """Return the text that stands for a new placeholder."""
        self.all.append(_Placeholder(name, value))
        return f"\0{len(self.all) - 1}\0"

    def within(self, text: str) -> list[_Placeholder]:
        return [self.all[int(number)] for number in re.findall(_PLACEHOLDER, text)]

    def filled(self, text: str) -> str:
        return re.sub(_PLACEHOLDER, lambda match: self.all[int(match[1])].text, text)

    def scripts_in(self, words: Sequence[str]) -> list[Script]:
        """Return the scripts in a command, whose shell or options may be variables too."""
        with_values = [
            re.sub(_PLACEHOLDER, lambda match: self.all[int(match[1])].value, word)
            for word in words
        ]
        by_position = {script.position: script for script in scripts_in(with_values)}
        return list(by_position.values())


def _read_script(
    text: str, script: Script, placeholders: _Placeholders, *, can_edit: bool = False
) -> str:
    """Add a shell's notes to the placeholders of its script, and return the script to run."""
    is_one_variable = re.fullmatch(_PLACEHOLDER, text.strip())
    if is_one_variable or not placeholders.within(text):
        return text

    if script.obstacle:
        for placeholder in placeholders.within(text):
            placeholder.require_plain(
                f"Waypost cannot pass it to a script through '{script.obstacle}'",
                "Put NAME into that shell's environment, and write $$NAME in the script.",
            )
        return text

    for placeholder in placeholders.within(text):
        if _SUBSCRIPT_WITH_COMMAND.search(placeholder.value):
            placeholder.require_plain(
                "it looks like an array's element with a command in its index",
                "Change the value. If it is only used as text, put NAME into env and write $$NAME.",
            )

    reader = _Reader(text, script.shell, placeholders, can_edit=can_edit)
    reader.read_commands()
    return reader.edited_text()


class _Document(NamedTuple):
    """A here-document whose body begins on the next line."""

    delimiter: str
    span: slice  # Of the delimiter, with its quotes.
    strips_tabs: bool
    command: list[str]


class _Reader:
    """Reads enough of the POSIX shell's syntax to know the quotes around each placeholder.

    A method that returns a text returns what the shell makes of it, without the quotes and with the
    placeholders. It may be the script of another shell.
    """

    def __init__(
        self,
        text: str,
        shell: str,
        placeholders: _Placeholders,
        *,
        backticks: int = 0,
        can_edit: bool = False,
    ) -> None:
        self._text = text
        self._shell = shell
        self._placeholders = placeholders
        self._backticks = backticks
        self._can_edit = can_edit  # False if the text is only the decoded part of another one.

        self._position = 0
        self._documents = list[_Document]()
        self._edits = list[tuple[slice, str]]()

    def edited_text(self) -> str:
        text = self._text
        for span, replacement in sorted(self._edits, key=lambda edit: -edit[0].start):
            text = text[: span.start] + replacement + text[span.stop :]
        return text

    def read_commands(self, *, is_substitution: bool = False) -> None:
        """Read to the end of the text, or to the parenthesis that ends a ``$(``."""
        words = list[str]()
        unclosed = list[str]()  # "(" and "case", whose patterns end with a lone ")".

        while self._has_more():
            if self._take(r"[ \t]+|\\\n"):
                continue

            if comment := self._take(r"#[^\n]*"):
                self._note(comment[0], _Quotes.DOUBLE)
            elif self._take(r"\(\("):
                self._read_arithmetic()
            elif redirection := self._take(r"\d*<<(?!<)(-?)[ \t]*"):
                self._read_delimiter(words, strips_tabs=bool(redirection[1]))
            elif self._take(r"(\d*[<>]+[&|]?|&>+)[ \t]*"):
                self._read_word()
            elif operator := self._take(r"[;&|()\n]"):
                self._end_command(words)
                words = []
                if operator[0] == "\n":
                    self._read_documents()
                elif operator[0] == "(":
                    unclosed.append("(")
                elif operator[0] == ")" and unclosed[-1:] == ["("]:
                    unclosed.pop()
                elif operator[0] == ")" and is_substitution and not unclosed:
                    return
            else:
                assigned = "" if _from_name(words) else self._read_assigned_name()
                words.append(assigned + self._read_word())
                if _from_name(words) == ["case"]:
                    unclosed.append("case")
                elif words == ["esac"] and unclosed:
                    unclosed.pop()

        self._end_command(words)

    def _end_command(self, words: list[str]) -> None:
        """Read the scripts that a command gives to another shell, or back to this one."""
        own = Script(self._shell, None, obstacle="")
        match _from_name(words):
            case ["eval", *arguments]:
                _read_script(" ".join(arguments), own, self._placeholders)
            case ["trap", "--", action, *_] | ["trap", action, *_]:
                _read_script(action, own, self._placeholders)
            case _:
                for script in self._placeholders.scripts_in(words):
                    if script.position is not None:
                        _read_script(words[script.position], script, self._placeholders)

    # Words

    def _read_assigned_name(self) -> str:
        """Read the start of an assignment whose name comes from a value, if there is one."""
        if name := self._take(r"[\w\x00]+="):
            self._leave(name[0], "it names a variable of the shell, or a part of one")
            return f"{_UNKNOWN}="

        if first := self._sees(_PLACEHOLDER):
            [placeholder] = self._placeholders.within(first[0])
            if assignment := _ASSIGNMENT.fullmatch(placeholder.value):
                placeholder.assigns = assignment["start"]
                self._read_piece(_Quotes.NONE)
                return f"{_UNKNOWN}="
        return ""

    def _read_word(self, end: str = r"[ \t\n;&|()<>]") -> str:
        word = ""
        while self._has_more() and not self._sees(end):
            if quoted := self._take(r"'([^']*)'?"):
                word += self._note(quoted[1], _Quotes.SINGLE)
            elif quoted := self._take(r"\$'((?:\\.|[^'\\])*)'?"):
                text = self._note(quoted[1], _Quotes.DOLLAR_SINGLE)
                word += re.sub(r"""\\([\\'"n])""", _unescaped, text)
            elif self._take(r'\$?"'):
                word += self._read_quoted(_Quotes.DOUBLE, end='"')
            elif early := self._take(_EXPANDED_EARLY):
                self._leave(early[0], "it is part of a ~USER or a {FROM..TO}")
                word += _UNKNOWN
            else:
                word += self._read_piece(_Quotes.NONE)
        return word

    def _read_quoted(self, quotes: _Quotes, end: str) -> str:
        text = ""
        while not self._take(rf"{end}|\Z"):
            text += self._read_piece(quotes)
        return text

    def _read_piece(self, quotes: _Quotes) -> str:
        """Read a placeholder, an expansion or a character, in a place where the shell expands."""
        if placeholder := self._take(_PLACEHOLDER):
            return self._note(placeholder[0], quotes)
        if placeholder := self._take(rf"\\({_PLACEHOLDER})"):
            self._note(placeholder[1], quotes, follows_backslash=True)
            return placeholder[1] if quotes is _Quotes.NONE else placeholder[0]
        if self._take(r"\\\n"):
            return ""
        if escape := self._take(r"\\(.)"):
            special = '\\$`"' if quotes is _Quotes.DOUBLE else "\\$`"
            return escape[1] if quotes is _Quotes.NONE or escape[1] in special else escape[0]

        if self._take(r"\$\(\("):
            self._read_arithmetic()
        elif self._take(r"\$\("):
            self.read_commands(is_substitution=True)
        elif substitution := self._take(r"`((?:\\.|[^`\\])*)`?"):
            self._read_backticks(substitution[1], quotes)
        elif start := self._take(r"\$\{(\w+(\[[^]\x00]*\])?|[@*])(:?[-=+?]|(?P<pattern>[#%/^,]))"):
            # The quotes around an expansion do not apply to its pattern.
            self._read_operand(_Quotes.NONE if start["pattern"] else quotes)
        elif (
            parameter := self._take(rf"\${_PLACEHOLDER}|\$\{{[^}}]*\}}") or self._take_joined_name()
        ):
            self._leave(parameter[0], "it names a variable of the shell, or a part of one")
        elif not self._take(r"\$\$"):
            self._position += 1
            return self._text[self._position - 1]
        return _UNKNOWN

    def _take_joined_name(self) -> re.Match[str] | None:
        """Take a shell's variable if a value continues its name: "prod" does, but not "/v1"."""
        name = self._sees(r"\$(?!\d)[\w\x00]+\x00")
        if name and re.match(r"\w", self._placeholders.within(name[0])[0].value):
            return self._take(re.escape(name[0]))
        return None

    def _read_operand(self, quotes: _Quotes) -> None:
        """Read the rest of an expansion such as ``${NAME:-WORD}``."""
        if quotes is _Quotes.NONE:
            self._read_word(end=r"\}")
            self._take(r"\}")
        else:
            self._read_quoted(quotes, end=r"\}")

    def _read_arithmetic(self) -> None:
        depth = 2
        while depth and self._has_more():
            piece = self._read_piece(_Quotes.DOUBLE)
            depth += piece.count("(") - piece.count(")")
            for placeholder in self._placeholders.within(piece):
                placeholder.require_plain("it is part of arithmetic", "Set NAME to a number.")

    def _read_backticks(self, text: str, quotes: _Quotes) -> None:
        def unescaped(escape: re.Match[str]) -> str:
            if escape[0].endswith("\0"):
                self._leave(escape[0], "it follows a backslash in `...`")
                return _UNKNOWN
            return escape[0][1]

        special = r'[\\$`"]' if quotes is _Quotes.DOUBLE else r"[\\$`]"
        commands = re.sub(rf"\\({special}|{_PLACEHOLDER})", unescaped, text)
        _Reader(
            commands, self._shell, self._placeholders, backticks=self._backticks + 1
        ).read_commands()

    # Here-documents

    def _read_delimiter(self, command: list[str], *, strips_tabs: bool) -> None:
        start = self._position
        word = self._take(r"""('[^']*'|"[^"]*"|\\.|[^\s;&|()<>])*""")
        assert word is not None

        delimiter = re.sub(r"""['"\\]""", "", word[0])
        self._leave(delimiter, "it ends a here-document")
        span = slice(start, self._position)
        self._documents.append(_Document(delimiter, span, strips_tabs, command))

    def _read_documents(self) -> None:
        for document in self._documents:
            start = self._position
            tabs = r"\t*" if document.strips_tabs else ""
            last_line = rf"(?<=\n){tabs}{re.escape(document.delimiter)}(\n|\Z)"
            lines = self._take(rf"(.*?)({last_line}|\Z)")
            assert lines is not None

            body = self._read_body(document, slice(start, lines.end(1)))
            for script in self._placeholders.scripts_in(document.command):
                if script.position is None:
                    _read_script(body, script, self._placeholders)
        self._documents.clear()

    def _read_body(self, document: _Document, span: slice) -> str:
        body = self._text[span]
        is_literal = self._text[document.span] != document.delimiter
        if not is_literal:
            reader = _Reader(body, self._shell, self._placeholders, backticks=self._backticks)
            return reader._read_quoted(_Quotes.DOCUMENT, end=r"\Z")

        if not (self._can_edit and re.fullmatch(r"\w[\w.-]*", document.delimiter)):
            self._leave(body, "it is in a here-document with a quoted delimiter")
            return _UNKNOWN

        # The shell expands nothing in this document. Make it one that does, with the rest escaped.
        if self._placeholders.within(body):
            self._edits.append((document.span, document.delimiter))
            self._edits.append((span, _escaped(body, "$`")))
        return self._note(body, _Quotes.DOCUMENT)

    # Placeholders and characters

    def _note(self, text: str, quotes: _Quotes, *, follows_backslash: bool = False) -> str:
        for placeholder in self._placeholders.within(text):
            placeholder.notes.append(_Note(quotes, self._shell, self._backticks, follows_backslash))
        return text

    def _leave(self, text: str, reason: str) -> None:
        """Leave the values in a text, because this shell would not expand a reference there."""
        for placeholder in self._placeholders.within(text):
            placeholder.require_plain(
                reason, "Give NAME a value of letters and digits, or move it."
            )

    def _has_more(self) -> bool:
        return self._position < len(self._text)

    def _sees(self, pattern: str) -> re.Match[str] | None:
        return re.compile(pattern, re.DOTALL).match(self._text, self._position)

    def _take(self, pattern: str) -> re.Match[str] | None:
        if match := self._sees(pattern):
            self._position = match.end()
        return match


def _from_name(words: Sequence[str]) -> list[str]:
    """Return a command without the keywords and assignments before its name."""
    return list(dropwhile(_BEFORE_NAME.fullmatch, words))


def _unescaped(escape: re.Match[str]) -> str:
    return "\n" if escape[1] == "n" else escape[1]
