"""The click setup that all programs share: help, global options, exit codes, completion and manual.

A program declares its commands on a `Program`, calls `finalize` once, and calls `run` from its
``main``. A command returns its exit code, or None for success, and reports a failure by raising a
WgmapError. The first sentence of a command's docstring is its summary in the list of commands.
"""

import inspect
import json
import os
import re
import sys
import textwrap
from collections import UserDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

import click

from wgmap import __version__
from wgmap.cli.exit import EPILOG, finish
from wgmap.cli.output import echo
from wgmap.errors import ConfigError, ExitCode

SHELLS = ("bash", "zsh", "fish")
# The command that opens a file reports its errors, so click must not check the permissions first.
PATH = click.Path(path_type=Path, readable=False)


class Example(NamedTuple):
    """A command line for the help, and the task that it does."""

    task: str
    command_line: str


class LazyCommands(UserDict[str, Any]):
    """A program's commands by name. One given as ``MODULE:NAME`` is imported at first use."""

    on_load: Callable[[click.Command], None]  # prepares an imported command; `finalize` sets it

    def __getitem__(self, name: str) -> click.Command:
        """Return a command, and import its module if that has not happened yet."""
        if isinstance(self.data[name], str):
            module, _, attribute = self.data[name].partition(":")
            self.data[name] = getattr(import_module(module), attribute)
            self.on_load(self.data[name])
        command: click.Command = self.data[name]
        return command


class Program(click.Group):
    """The top-level command of a program. Its help lists the commands by task.

    ``sections`` maps a heading to the names of its commands. Commands that are in no section are
    listed last, unless they are hidden. ``examples`` is keyed by a command's path without the
    program's name, such as ``peer set``; the empty key is for the program itself.
    """

    def __init__(
        self,
        *arguments: Any,
        sections: Mapping[str, Sequence[str]] | None = None,
        examples: Mapping[str, Sequence[Example]] | None = None,
        **settings: Any,
    ) -> None:
        super().__init__(*arguments, **settings)
        self.commands: LazyCommands = LazyCommands(self.commands)
        self.sections = sections or {}
        self.examples = examples or {}

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002
        """Write each section's commands with their summaries, which begin in one column."""
        visible = [name for name, command in self.commands.items() if not command.hidden]
        listed = {name for names in self.sections.values() for name in names}
        others = [name for name in visible if name not in listed]
        width = max(map(len, visible))
        last_heading = "Other commands" if self.sections else "Commands"
        for heading, names in {**self.sections, last_heading: others}.items():
            with formatter.section(heading):
                formatter.write_dl(
                    [
                        (name.ljust(width), self.commands[name].get_short_help_str())
                        for name in names
                    ]
                )


def global_option(name: str, **settings: Any) -> click.Option:
    """Declare an option that may stand before, between or after the subcommands.

    Pass the result to `finalize`, and read its value with `global_value`. ``settings`` are those of
    ``click.Option``. If the option is given at several levels, the last value wins.
    """

    def remember(context: click.Context, _option: click.Parameter, value: object) -> None:
        # click also calls this at the levels where the option is absent.
        if value:
            context.meta[name] = value

    return click.Option([name], expose_value=False, callback=remember, **settings)


def global_value(name: str) -> Any:
    """Return the value of a global option such as ``--json``, or None if it was not given."""
    return click.get_current_context().meta.get(name)


JSON_OPTION = global_option("--json", is_flag=True, help="Print JSON.")


def wants_json() -> bool:
    """Return whether the running command was given ``--json``."""
    return bool(global_value("--json"))


def wants_page() -> bool:
    """Return whether a long list is cut short, which is only for a person at a terminal.

    A pipe, a file and ``--json`` get every row, because a script would not see the notice.
    """
    return sys.stdout.isatty() and not wants_json()


def print_result(value: object, text: str, *, indent: int | None = None) -> None:
    """Print ``value`` as JSON if ``--json`` was given, and ``text`` otherwise."""
    echo(json.dumps(value, indent=indent) if wants_json() else text)


def finalize(program: Program, *global_options: click.Option) -> None:
    """Add ``-h``, ``--version``, ``completion`` and ``manual``, the global options and examples.

    Call this after the last command has been added, because each command gets the global options.
    """
    program.context_settings["help_option_names"] = ["-h", "--help"]
    click.version_option(__version__, message="wgmap %(version)s")(program)
    program.add_command(_completion_command(program))
    program.add_command(_manual_command(program))
    root = click.Context(program, None, program.name, **program.context_settings)

    def prepare(context: click.Context) -> None:
        command = context.command
        command.params.extend(global_options)
        # click would cut a long summary with "...", but it wraps an explicit one.
        command.short_help = _first_sentence(command.help or "")
        if examples := format_examples(context):
            # \b keeps click from wrapping the lines of a paragraph.
            command.epilog = f"\b\nExamples:\n{textwrap.indent(examples, '  ')}"

    def prepare_all(command: click.Command) -> None:
        for context in walk(command, root):
            prepare(context)

    prepare(root)
    program.commands.on_load = prepare_all
    for command in program.commands.data.values():
        if isinstance(command, click.Command):
            prepare_all(command)
    program.epilog = f"{program.epilog or ''}\n\n{EPILOG}".lstrip()


def run(program: click.Command, arguments: Sequence[str] | None = None) -> int:
    """Run a program with ``arguments`` (default: those of the process); return its exit code.

    This replaces click's ``main``, which exits with 1 after Ctrl-C and after a broken pipe.
    """
    name = str(program.name)
    words = list(sys.argv[1:] if arguments is None else arguments)

    def invoke() -> int:
        variable = _completion_variable(name)
        if instruction := os.environ.get(variable):
            from click.shell_completion import shell_complete  # noqa: PLC0415  # rarely needed

            return shell_complete(program, {}, name, variable, instruction)
        try:
            with program.make_context(name, words) as context:
                return program.invoke(context) or ExitCode.OK
        except click.exceptions.Exit as request:  # after --help or --version
            return request.exit_code
        except click.UsageError as error:
            if error.ctx is None:  # click would print the message without the program's name.
                raise ConfigError(error.format_message()) from error
            error.show()
            return error.exit_code

    return finish(name, invoke)


def walk(command: click.Command, parent: click.Context | None = None) -> Iterator[click.Context]:
    """Yield a context for a command and for each command below it, parents first."""
    context = click.Context(command, parent, command.name, **command.context_settings)
    yield context
    if isinstance(command, click.Group):
        for subcommand in command.commands.values():
            yield from walk(subcommand, context)


def parameter_help(context: click.Context) -> list[tuple[str, str]]:
    """Return the usage and help text of a command's arguments and options.

    The global options are listed only for the program itself.
    """
    parameters = context.command.get_params(context)
    if context.parent is not None:
        shared = context.find_root().command.params
        parameters = [parameter for parameter in context.command.params if parameter not in shared]
    records = (parameter.get_help_record(context) for parameter in parameters)
    return [record for record in records if record is not None]


def format_examples(context: click.Context) -> str:
    """Return a command's examples as lines of a shell script, or "" if it has none."""
    program = context.find_root().command
    assert isinstance(program, Program)
    examples = program.examples.get(context.command_path.partition(" ")[2], ())
    return "\n".join(f"# {example.task}\n{example.command_line}" for example in examples)


def _first_sentence(text: str) -> str:
    paragraph = " ".join(inspect.cleandoc(text).partition("\n\n")[0].split())
    return re.split(r"(?<=\.) ", paragraph, maxsplit=1)[0]


def _completion_variable(name: str) -> str:
    """Return the environment variable by which a shell asks a program for completions."""
    return f"_{name.replace('-', '_').upper()}_COMPLETE"


def _completion_command(program: click.Group) -> click.Command:
    @click.command("completion")
    @click.argument("shell", type=click.Choice(SHELLS), metavar="SHELL", help="bash, zsh or fish.")
    def print_completion(shell: str) -> None:
        """Print the tab completion script for a shell."""
        from click.shell_completion import get_completion_class  # noqa: PLC0415  # rarely needed

        name = str(program.name)
        completion_class = get_completion_class(shell)
        assert completion_class is not None
        script = completion_class(program, {}, name, _completion_variable(name)).source()
        print_result({"shell": shell, "script": script}, script)

    return print_completion


def _manual_command(program: click.Group) -> click.Command:
    @click.command("manual")
    def print_manual() -> None:
        """Print the manual of this program, for man(1)."""
        # All pages go into one file, so that `man PROGRAM` shows every command.
        manual = "".join(
            _manual_page(context)
            for context in walk(program)
            if context.command is program or not isinstance(context.command, click.Group)
        )
        print_result({"manual": manual}, manual)

    return print_manual


def _manual_page(context: click.Context) -> str:
    # click-man's generate_man_page would leave out the arguments and the exit codes.
    from click_man.man import ManPage  # noqa: PLC0415  # rarely needed

    command = context.command
    page = ManPage(context.command_path)
    page.version = f"wgmap {__version__}"
    page.date = ""  # A date would make the packages irreproducible.
    page.short_help = command.get_short_help_str()
    page.synopsis = " ".join(command.collect_usage_pieces(context))
    paragraphs = [inspect.cleandoc(command.help or "")]
    if examples := format_examples(context):
        escaped = examples.replace("\\", r"\e").replace("-", r"\-")
        paragraphs.append(f"Examples:\n.EX\n{escaped}\n.EE")
    if context.parent is None:
        paragraphs.append(EPILOG)
    page.description = "\n\n".join(paragraphs)
    page.options = parameter_help(context)
    # click-man always names section 1, but administration commands belong in section 8.
    return str(page).replace('"1"', '"8"', 1)
