"""The numbers of netfilter's netlink interface, with the names of the kernel's headers.

Each class is one prefix in linux/netfilter/*.h, which begins its docstring, and each member is the
rest of a name: ``Dynset.SET_NAME`` is NFTA_DYNSET_SET_NAME. Only the members in use are listed. A
test reads the prefixes, and compares every number with the headers and with pyroute2.

Import the module as ``nf``, since names such as ``Set`` and ``Log`` say little by themselves.
"""

from enum import IntEnum

# nfnetlink.h


class Subsystem(IntEnum):
    """NFNL_SUBSYS_*: the upper byte of a message's type."""

    CTNETLINK = 1
    ULOG = 4
    NFTABLES = 10


class Batch(IntEnum):
    """NFNL_MSG_BATCH_*: the messages around a transaction."""

    BEGIN = 16
    END = 17


# nf_tables.h: messages and their attributes


class Msg(IntEnum):
    """NFT_MSG_*: the types of nftables' messages."""

    NEWTABLE = 0
    GETTABLE = 1
    DELTABLE = 2
    NEWCHAIN = 3
    GETCHAIN = 4
    NEWRULE = 6
    GETRULE = 7
    DELRULE = 8
    NEWSET = 9
    GETSET = 10
    NEWSETELEM = 12
    GETSETELEM = 13
    DELSETELEM = 14
    GETGEN = 16
    NEWOBJ = 18
    GETOBJ = 19
    DELOBJ = 20


class Table(IntEnum):
    """NFTA_TABLE_*: attributes of a table."""

    NAME = 1
    FLAGS = 2
    HANDLE = 4
    OWNER = 7


class TableFlag(IntEnum):
    """NFT_TABLE_F_*: bits of ``Table.FLAGS``."""

    DORMANT = 1
    OWNER = 2  # since Linux 5.13


class Chain(IntEnum):
    """NFTA_CHAIN_*: attributes of a chain."""

    TABLE = 1
    NAME = 3
    HOOK = 4
    POLICY = 5
    TYPE = 7
    USERDATA = 12


class ChainHook(IntEnum):
    """NFTA_HOOK_*: attributes within ``Chain.HOOK``."""

    HOOKNUM = 1
    PRIORITY = 2


class Rule(IntEnum):
    """NFTA_RULE_*: attributes of a rule."""

    CHAIN = 2
    HANDLE = 3
    EXPRESSIONS = 4
    USERDATA = 7


class Set(IntEnum):
    """NFTA_SET_*: attributes of a set or map."""

    NAME = 2
    FLAGS = 3
    KEY_TYPE = 4
    KEY_LEN = 5
    DATA_TYPE = 6
    DATA_LEN = 7
    DESC = 9
    ID = 10
    TIMEOUT = 11
    USERDATA = 13
    EXPR = 17


class SetFlag(IntEnum):
    """NFT_SET_*: bits of ``Set.FLAGS``."""

    CONSTANT = 0x02
    MAP = 0x08
    TIMEOUT = 0x10
    EVAL = 0x20  # Rules may add elements.


class SetDesc(IntEnum):
    """NFTA_SET_DESC_*: attributes within ``Set.DESC``."""

    SIZE = 1


class SetElemList(IntEnum):
    """NFTA_SET_ELEM_LIST_*: attributes of a message about a set's elements."""

    SET = 2
    ELEMENTS = 3


class SetElem(IntEnum):
    """NFTA_SET_ELEM_*: attributes of one element."""

    KEY = 1
    DATA = 2
    TIMEOUT = 4
    EXPIRATION = 5
    EXPR = 7
    OBJREF = 9


class Obj(IntEnum):
    """NFTA_OBJ_*: attributes of a named object, such as a counter."""

    NAME = 2
    TYPE = 3
    DATA = 4


class ObjType(IntEnum):
    """NFT_OBJECT_*: values of ``Obj.TYPE`` and ``Objref.IMM_TYPE``."""

    COUNTER = 1


class Gen(IntEnum):
    """NFTA_GEN_*: attributes of the ruleset's generation."""

    ID = 1


class List(IntEnum):
    """NFTA_LIST_*: the attribute that wraps each expression of a rule and each element of a set."""

    ELEM = 1


class Data(IntEnum):
    """NFTA_DATA_*: attributes within a constant, a key, or a map's value."""

    VALUE = 1
    VERDICT = 2


class Verdict(IntEnum):
    """NFTA_VERDICT_*: attributes within ``Data.VERDICT``."""

    CODE = 1
    CHAIN = 2


class VerdictCode(IntEnum):
    """NFT_*: values of ``Verdict.CODE`` that leave the current chain."""

    JUMP = -3
    GOTO = -4
    RETURN = -5


# nf_tables.h: expressions. SREG is the register that one reads, and DREG the one that it writes.


class Expr(IntEnum):
    """NFTA_EXPR_*: attributes of any expression; DATA holds those of its kind."""

    NAME = 1
    DATA = 2


class Register(IntEnum):
    """NFT_*: values of the attributes SREG and DREG."""

    REG_VERDICT = 0
    REG_1 = 1  # 16 bytes
    REG32_00 = 8  # the first four bytes of REG_1


class Bitwise(IntEnum):
    """NFTA_BITWISE_*: the expression that computes ``SREG & MASK ^ XOR``."""

    SREG = 1
    DREG = 2
    LEN = 3
    MASK = 4
    XOR = 5


class Cmp(IntEnum):
    """NFTA_CMP_*: the expression that ends a rule unless a comparison holds."""

    SREG = 1
    OP = 2
    DATA = 3


class CmpOp(IntEnum):
    """NFT_CMP_*: values of ``Cmp.OP``."""

    EQ = 0
    NEQ = 1
    LTE = 3
    GTE = 5


class Counter(IntEnum):
    """NFTA_COUNTER_*: attributes of a counter, as an expression or a named object."""

    BYTES = 1
    PACKETS = 2


class Ct(IntEnum):
    """NFTA_CT_*: the expression that reads or writes the packet's conntrack entry."""

    DREG = 1
    KEY = 2
    DIRECTION = 3
    SREG = 4


class CtKey(IntEnum):
    """NFT_CT_*: values of ``Ct.KEY``."""

    STATE = 0
    DIRECTION = 1
    PROTO_SRC = 11
    PROTO_DST = 12
    LABELS = 13
    SRC_IP = 19
    DST_IP = 20
    SRC_IP6 = 21
    DST_IP6 = 22


class Dynset(IntEnum):
    """NFTA_DYNSET_*: the expression that adds or refreshes an element of a set."""

    SET_NAME = 1
    OP = 3
    SREG_KEY = 4
    EXPR = 7


class DynsetOp(IntEnum):
    """NFT_DYNSET_OP_*: values of ``Dynset.OP``."""

    UPDATE = 1


class Fib(IntEnum):
    """NFTA_FIB_*: the expression that looks up a route."""

    DREG = 1
    RESULT = 2
    FLAGS = 3


class FibResult(IntEnum):
    """NFT_FIB_RESULT_*: values of ``Fib.RESULT``."""

    OIFNAME = 2
    ADDRTYPE = 3


class FibFlag(IntEnum):
    """NFTA_FIB_F_*: bits of ``Fib.FLAGS``, which choose the address to look up."""

    SADDR = 1
    DADDR = 2


class Immediate(IntEnum):
    """NFTA_IMMEDIATE_*: the expression that loads a constant or a verdict."""

    DREG = 1
    DATA = 2


class Limit(IntEnum):
    """NFTA_LIMIT_*: the expression of a token bucket, with RATE packets in UNIT seconds."""

    RATE = 1
    UNIT = 2
    BURST = 3
    FLAGS = 5


class LimitFlag(IntEnum):
    """NFT_LIMIT_F_*: bits of ``Limit.FLAGS``."""

    INV = 1  # Match the packets above the rate.


class Log(IntEnum):
    """NFTA_LOG_*: the expression that copies a packet to NFLOG."""

    GROUP = 1
    PREFIX = 2


class Lookup(IntEnum):
    """NFTA_LOOKUP_*: the expression that looks up a key in a set or map."""

    SET = 1
    SREG = 2
    DREG = 3


class Meta(IntEnum):
    """NFTA_META_*: the expression that reads or writes a packet's metadata."""

    DREG = 1
    KEY = 2
    SREG = 3


class MetaKey(IntEnum):
    """NFT_META_*: values of ``Meta.KEY``."""

    PRIORITY = 2
    MARK = 3
    IIFNAME = 6
    OIFNAME = 7
    NFPROTO = 15
    L4PROTO = 16


class Objref(IntEnum):
    """NFTA_OBJREF_*: the expression that applies a named object."""

    IMM_TYPE = 1
    IMM_NAME = 2


class Payload(IntEnum):
    """NFTA_PAYLOAD_*: the expression that loads bytes of the packet."""

    DREG = 1
    BASE = 2
    OFFSET = 3
    LEN = 4


class PayloadBase(IntEnum):
    """NFT_PAYLOAD_*: values of ``Payload.BASE``."""

    NETWORK_HEADER = 1
    TRANSPORT_HEADER = 2


class Reject(IntEnum):
    """NFTA_REJECT_*: the expression that drops a packet and tells its sender."""

    TYPE = 1
    ICMP_CODE = 2


class RejectType(IntEnum):
    """NFT_REJECT_*: values of ``Reject.TYPE``."""

    TCP_RST = 1
    ICMPX_UNREACH = 2


class RejectCode(IntEnum):
    """NFT_REJECT_ICMPX_*: values of ``Reject.ICMP_CODE``, for either IP version."""

    ADMIN_PROHIBITED = 3


# netfilter.h


class Decision(IntEnum):
    """NF_*: values of ``Verdict.CODE`` and ``Chain.POLICY`` that decide about the packet."""

    DROP = 0
    ACCEPT = 1


# nfnetlink_conntrack.h


class CtMsg(IntEnum):
    """IPCTNL_MSG_CT_*: the types of conntrack's messages."""

    NEW = 0
    GET = 1
    DELETE = 2


class Cta(IntEnum):
    """CTA_*: attributes of a conntrack entry."""

    TUPLE_ORIG = 1
    TUPLE_REPLY = 2
    STATUS = 3
    PROTOINFO = 4
    TIMEOUT = 7
    LABELS = 22
    FILTER = 25  # since Linux 5.8


class CtaTuple(IntEnum):
    """CTA_TUPLE_*: attributes within the tuple of one direction."""

    IP = 1
    PROTO = 2


class CtaIp(IntEnum):
    """CTA_IP_*: attributes within ``CtaTuple.IP``."""

    V4_SRC = 1
    V4_DST = 2
    V6_SRC = 3
    V6_DST = 4


class CtaProto(IntEnum):
    """CTA_PROTO_*: attributes within ``CtaTuple.PROTO``."""

    NUM = 1
    SRC_PORT = 2
    DST_PORT = 3


class CtaProtoinfo(IntEnum):
    """CTA_PROTOINFO_*: attributes within ``Cta.PROTOINFO``."""

    TCP = 1


class CtaTcp(IntEnum):
    """CTA_PROTOINFO_TCP_*: attributes within ``CtaProtoinfo.TCP``."""

    STATE = 1
    FLAGS_ORIGINAL = 4
    FLAGS_REPLY = 5


class CtaFilter(IntEnum):
    """CTA_FILTER_*: attributes within ``Cta.FILTER``."""

    ORIG_FLAGS = 1


# nfnetlink_log.h


class NflogMsg(IntEnum):
    """NFULNL_MSG_*: the types of NFLOG's messages."""

    PACKET = 0
    CONFIG = 1


class NflogPacket(IntEnum):
    """NFULA_*: attributes of a logged packet."""

    PACKET_HDR = 1
    PAYLOAD = 9
    PREFIX = 10


class NflogConfig(IntEnum):
    """NFULA_CFG_*: attributes of a request that configures a group."""

    CMD = 1
    MODE = 2
    QTHRESH = 5
