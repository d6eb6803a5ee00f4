import struct

import pytest

from wgmap.net.socket_filter import (
    IF_EQUAL,
    LOAD_WORD,
    RETURN,
    Instruction,
    Label,
    Program,
    encode_program,
)

LOAD = Instruction(LOAD_WORD)
JUMP = Instruction(IF_EQUAL, 7, if_true="end")
END = Label("end"), Instruction(RETURN)


def decode(program: Program) -> list[tuple[int, ...]]:
    return list(struct.iter_unpack("HBBI", encode_program(program)))


def test_a_jump_skips_the_instructions_before_its_label_and_no_labels() -> None:
    branch = Instruction(IF_EQUAL, 9, if_true="next", if_false="end")
    assert decode([JUMP, branch, Label("next"), LOAD, Label("unused"), *END]) == [
        (IF_EQUAL, 2, 0, 7),
        (IF_EQUAL, 0, 1, 9),
        (LOAD_WORD, 0, 0, 0),
        (RETURN, 0, 0, 0),
    ]


def test_a_jump_can_skip_255_instructions() -> None:
    assert decode([JUMP, *[LOAD] * 255, *END])[0] == (IF_EQUAL, 255, 0, 7)


@pytest.mark.parametrize(
    ("program", "error"),
    [
        ([LOAD, JUMP, LOAD], "instruction 1 jumps to label 'end', which is not defined"),
        ([JUMP, *END, *END], "label 'end' is defined twice"),
        ([JUMP, Label("end")], "label 'end' has no instruction after it"),
        ([*END, JUMP, LOAD], "cannot jump backward"),
        ([Label("end"), JUMP, LOAD], "cannot jump backward"),
        ([JUMP, *[LOAD] * 256, *END], "over 256 instructions, but the limit is 255"),
    ],
)
def test_a_program_with_a_wrong_label_is_refused(program: Program, error: str) -> None:
    with pytest.raises(ValueError, match=error):
        encode_program(program)
