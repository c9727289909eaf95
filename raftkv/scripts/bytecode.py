"""Checks and adjusts the output of Lua 5.1's compiler.

1. If a function with `...` gets fewer arguments than it has named parameters, Lua 5.1.5 may write beyond its
   stack (CVE-2014-5461). So such a function is refused if it has more parameters than the stack has spare
   slots. Functions that never use their `...` get the old `arg` table, and with it enough room.
2. Tail calls at the top level become plain calls. Our `redis.call` is a Lua function, so an error in
   `return redis.call(...)` would otherwise have no line number.
3. Comparing two long strings with `<` or `<=` is one slow instruction, which the time limit cannot stop. So
   the operands first pass through `shorten` in standard.lua. That call is appended to the function's code,
   and the comparison becomes a jump to it. All other instructions keep their positions.

An instruction has 32 bits. From the lowest: opcode (6), A (8), C (9), B (9). Some use C and B as one number.
"""

from __future__ import annotations

import struct
import sys
from array import array
from collections.abc import Callable
from typing import Final

_HEADER_BYTES: Final = 12
_SPARE_SLOTS: Final = 3
_NEEDS_ARG: Final = 4
_REGISTERS_MAX: Final = 250
#: The longest jump. A jump stores its distance plus this number.
_JUMP_MAX: Final = (1 << 17) - 1
#: Lower operands are registers.
_FIRST_CONSTANT: Final = 256

_MOVE, _LOAD_CONSTANT, _GET_GLOBAL, _JUMP, _LESS, _LESS_OR_EQUAL = 0, 1, 5, 22, 24, 25
_CALL, _TAIL_CALL, _RETURN, _SET_LIST = 28, 29, 30, 34

_STRING: Final = 4
#: By type: nil, boolean, number.
_CONSTANT_BYTES: Final = {0: 0, 1: 1, 3: 8}
_SIZE_BYTES: Final = struct.calcsize("N")
#: The global name of `shorten`, encoded as a constant.
_SHORTEN: Final = bytes([_STRING]) + struct.pack("N10s", 10, b"__shorten")


def patch_bytecode(bytecode: bytes, check_time: Callable[[], None]) -> tuple[bytes, bytes]:
    """Patch the output of `string.dump`. Return (bytecode, b""), or (b"", the reason for refusing it)."""
    data, pos = bytearray(bytecode), _HEADER_BYTES

    def take(size_bytes: int = 4) -> int:
        nonlocal pos
        pos += size_bytes
        return int.from_bytes(data[pos - size_bytes : pos], sys.byteorder)

    def skip(size_bytes: int) -> None:
        nonlocal pos
        pos += size_bytes
        check_time()

    def take_words() -> array[int]:
        skip(size_bytes := 4 * take())
        return array("I", data[pos - size_bytes : pos])

    def replace_from(first: int, words: array[int], rest: bytes = b"") -> None:
        nonlocal pos
        data[first:pos] = new = struct.pack("I", len(words)) + words.tobytes() + rest
        pos = first + len(new)

    # A function's inner functions lie between its constants and its line numbers. These two stacks have, for
    # each unfinished function, the number of unread inner functions and the result of `_patch_code`.
    inner: list[int] = []
    origins: list[list[int]] = []
    while pos < len(data):
        skip(take(_SIZE_BYTES) + 9)  # source, first and last line, number of upvalues
        parameters, vararg_flags, registers = take(1), take(1), take(1)
        if vararg_flags and not vararg_flags & _NEEDS_ARG and parameters > _SPARE_SLOTS:
            return b"", b"a function that uses '...' may have at most 3 named parameters"
        code_pos, code = pos, take_words()
        constants_pos, kinds = pos + 4, []
        for _ in range(take()):
            kinds.append(kind := take(1))
            skip(take(_SIZE_BYTES) if kind == _STRING else _CONSTANT_BYTES[kind])
        origins.append(_patch_code(code, kinds, registers, check_time, is_top_level=not inner))
        if origins[-1]:
            if registers + 3 > _REGISTERS_MAX or len(code) > _JUMP_MAX:
                return b"", b"function or expression too complex"
            data[code_pos - 1] = registers + 3
        replace_from(code_pos, code, struct.pack("I", len(kinds) + 1) + data[constants_pos:pos] + _SHORTEN)
        inner.append(take())
        while inner and inner[-1] == 0:
            inner.pop()
            lines_pos, lines = pos, take_words()
            lines.extend([lines[index] for index in origins.pop()])
            replace_from(lines_pos, lines)
            for range_bytes in (8, 0):  # names of locals, names of upvalues
                for _ in range(take()):
                    skip(take(_SIZE_BYTES) + range_bytes)
        if inner:
            inner[-1] -= 1
    return bytes(data), b""


def _patch_code(
    code: array[int], kinds: list[int], free: int, check_time: Callable[[], None], *, is_top_level: bool
) -> list[int]:
    """Patch one function. Return, for each appended instruction, the position of its comparison.

    `kinds` has the types of the function's constants. `free` is its first unused register.
    """

    def jump(source: int, target: int) -> int:
        return _JUMP | (target - source - 1 + _JUMP_MAX) % (1 << 18) << 14  # the caller refuses an overflow

    origins: list[int] = []
    is_operand = False
    for index, word in enumerate(code[:]):
        if index % 1024 == 0:
            check_time()
        opcode, b, c = None if is_operand else word & 63, word >> 23, word >> 14 & 511
        is_operand = opcode == _SET_LIST and c == 0  # in a long table constructor, a plain number follows
        if opcode == _TAIL_CALL and is_top_level:
            code[index] += _CALL - _TAIL_CALL
        elif opcode in (_LESS, _LESS_OR_EQUAL) and all(
            operand < _FIRST_CONSTANT or kinds[operand - _FIRST_CONSTANT] == _STRING for operand in (b, c)
        ):
            code[index] = jump(index, first := len(code))
            code.append(_GET_GLOBAL | free << 6 | len(kinds) << 14)
            for register, operand in enumerate((b, c), free + 1):
                if operand < _FIRST_CONSTANT:
                    code.append(_MOVE | register << 6 | operand << 23)
                else:
                    code.append(_LOAD_CONSTANT | register << 6 | (operand - _FIRST_CONSTANT) << 14)
            code.append(_CALL | free << 6 | 3 << 23 | 3 << 14)  # two arguments, two results
            code.append(word % (1 << 14) | free << 23 | (free + 1) << 14)  # compare the results
            code.append(jump(len(code), index + 1))  # a comparison either runs or skips the next instruction
            code.append(jump(len(code), index + 2))
            code.append(_RETURN | 1 << 23)  # never reached, but Lua requires it at the end of the code
            origins += [index] * (len(code) - first)
    return origins
