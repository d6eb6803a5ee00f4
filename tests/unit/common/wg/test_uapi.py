"""Encoding and parsing of WireGuard's userspace API."""

import errno
import ipaddress
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from support.fakes.interface import pack_peer
from wgmap.addresses import Endpoint
from wgmap.wg import packed, uapi
from wgmap.wg.interface import InterfaceConfig, PeerConfig, PeerState, WireGuardError
from wgmap.wg.keys import KEY_BYTES, NO_PRESHARED_KEY, PresharedKey, PrivateKey, PublicKey

KEY = PublicKey(bytes(range(32)))
PRESHARED = PresharedKey(bytes(range(100, 132)))
PRIVATE = PrivateKey(bytes(range(32)))

addresses = st.ip_addresses()
endpoints = st.builds(Endpoint, addresses, st.integers(1, 65535))
networks = st.builds(
    lambda address, cut: ipaddress.ip_network((address, address.max_prefixlen - cut), strict=False),
    addresses,
    st.integers(0, 32),
)
peer_states = st.builds(
    PeerState,
    key=st.binary(min_size=32, max_size=32).map(PublicKey),
    endpoint=st.none() | endpoints,
    allowed_ips=st.lists(networks, max_size=5).map(tuple),
    keepalive_s=st.integers(0, 65535),
    last_handshake=st.none() | st.integers(1, 1 << 33).map(float),
    rx_bytes=st.integers(0, uapi.MAX_U64),
    tx_bytes=st.integers(0, uapi.MAX_U64),
)


def text_of(state: PeerState) -> str:
    """Format a peer as wireguard-go reports it."""
    lines = [f"public_key={state.key.hex()}", "preshared_key=" + "0" * 64, "protocol_version=1"]
    if state.endpoint is not None:
        lines.append(f"endpoint={state.endpoint}")
    lines += [
        f"last_handshake_time_sec={int(state.last_handshake or 0)}",
        "last_handshake_time_nsec=0",
        f"tx_bytes={state.tx_bytes}",
        f"rx_bytes={state.rx_bytes}",
        f"persistent_keepalive_interval={state.keepalive_s}",
        *(f"allowed_ip={prefix}" for prefix in state.allowed_ips),
    ]
    return "\n".join(lines) + "\n"


class TestEncode:
    def test_a_full_configuration_is_encoded_as_the_expected_set_request(self) -> None:
        config = InterfaceConfig(
            private_key=PRIVATE,
            listen_port=51820,
            fwmark=7,
            peers=(
                PeerConfig(
                    KEY,
                    Endpoint(ipaddress.ip_address("2001:db8::1"), 1),
                    (ipaddress.ip_network("10.0.0.0/8"), ipaddress.ip_network("fd00::/8")),
                    keepalive_s=25,
                    update_only=True,
                ),
            ),
        )
        assert uapi.encode(config).decode().splitlines() == [
            "set=1",
            f"private_key={bytes(range(32)).hex()}",
            "listen_port=51820",
            "fwmark=7",
            f"public_key={KEY.hex()}",
            "update_only=true",
            "endpoint=[2001:db8::1]:1",
            "persistent_keepalive_interval=25",
            "replace_allowed_ips=true",
            "allowed_ip=10.0.0.0/8",
            "allowed_ip=fd00::/8",
            "",
        ]

    @pytest.mark.parametrize("key", [PRESHARED, NO_PRESHARED_KEY])
    def test_a_preshared_key_is_set_in_hex_and_removed_with_zeros(self, key: PresharedKey) -> None:
        config = InterfaceConfig(peers=(PeerConfig(KEY, preshared_key=key),))
        assert uapi.encode(config).decode() == (
            f"set=1\npublic_key={KEY.hex()}\npreshared_key={key.secret.hex()}\n\n"
        )

    def test_unset_fields_are_omitted_from_the_set_request(self) -> None:
        assert uapi.encode(InterfaceConfig()) == b"set=1\n\n"
        assert uapi.encode(InterfaceConfig(peers=(PeerConfig(KEY),))) == (
            f"set=1\npublic_key={KEY.hex()}\n\n".encode()
        )

    def test_an_empty_prefix_list_clears_the_allowed_ips_instead_of_keeping_them(self) -> None:
        request = uapi.encode(InterfaceConfig(peers=(PeerConfig(KEY, allowed_ips=()),)))
        assert b"replace_allowed_ips=true" in request
        assert b"allowed_ip=" not in request

    def test_removing_and_re_adding_a_peer_is_encoded_in_that_order(self) -> None:
        config = InterfaceConfig(
            peers=(PeerConfig(KEY, remove=True), PeerConfig(KEY, keepalive_s=1))
        )
        assert uapi.encode(config).decode().splitlines()[1:5] == [
            f"public_key={KEY.hex()}",
            "remove=true",
            f"public_key={KEY.hex()}",
            "persistent_keepalive_interval=1",
        ]

    def test_an_ipv6_zone_cannot_inject_a_uapi_command(self) -> None:
        endpoint = Endpoint(ipaddress.ip_address("fe80::1%x\nprivate_key=00"), 1)
        prefix = ipaddress.ip_network(endpoint.address)
        for peer in (PeerConfig(KEY, endpoint), PeerConfig(KEY, allowed_ips=(prefix,))):
            with pytest.raises(uapi.UapiError, match="not printable"):
                uapi.encode(InterfaceConfig(peers=(peer,)))


class TestParse:
    @given(st.lists(peer_states, max_size=5, unique_by=lambda peer: peer.key))
    def test_a_get_reply_is_parsed_into_the_interface_state(self, peers: list[PeerState]) -> None:
        answer = f"private_key={PRIVATE.reveal().hex()}\nlisten_port=51820\n" + "".join(
            text_of(peer) for peer in peers
        )
        state = uapi.parse_state("wg0", f"{answer}errno=0\n\n".encode(), {})
        assert state.public_key == PRIVATE.public
        assert state.listen_port == 51820
        assert list(state.peers.values()) == peers

    @given(st.lists(peer_states, max_size=3, unique_by=lambda peer: peer.key))
    def test_an_encoded_configuration_is_parsed_back_to_the_same_peers(
        self, peers: list[PeerState]
    ) -> None:
        """A device that echoes its configuration lines provides the round trip."""
        wanted = tuple(
            PeerConfig(p.key, p.endpoint, p.allowed_ips, keepalive_s=p.keepalive_s) for p in peers
        )
        lines = (
            uapi.encode(InterfaceConfig(listen_port=1, peers=wanted)).decode().splitlines()[1:-1]
        )
        kept = [line for line in lines if line != "replace_allowed_ips=true"]
        state = uapi.parse_state("wg0", "\n".join([*kept, "errno=0\n\n"]).encode(), {})
        got = tuple(
            PeerConfig(p.key, p.endpoint, p.allowed_ips, keepalive_s=p.keepalive_s)
            for p in state.peers.values()
        )
        assert got == wanted

    @pytest.mark.slow
    @given(*[st.lists(peer_states, max_size=5, unique_by=lambda peer: peer.key)] * 2)
    def test_the_peer_cache_never_changes_the_parsed_state(
        self, before: list[PeerState], after: list[PeerState]
    ) -> None:
        former: dict[int, PeerState] = {}
        answers = [f"{''.join(map(text_of, dump))}errno=0\n\n".encode() for dump in (before, after)]
        for answer in answers:
            state = uapi.parse_state("wg0", answer, former)
            assert state == uapi.parse_state("wg0", answer, {})
        assert list(former.values()) == after
        again = uapi.parse_state("wg0", answers[-1], former)
        assert [*map(id, again.peers.values())] == [*map(id, former.values())], "not read again"

    @given(st.lists(peer_states, max_size=5, unique_by=lambda peer: peer.key))
    def test_a_lazy_dump_returns_each_peer_as_a_full_parse_does(
        self, peers: list[PeerState]
    ) -> None:
        text = f"private_key={PRIVATE.reveal().hex()}\nlisten_port=51820\n" + "".join(
            text_of(peer) for peer in peers
        )
        answer = f"{text}errno=0\n\n".encode()
        dump = uapi.parse_dump("wg0", answer)
        state = uapi.parse_state("wg0", answer, {})
        for key, peer in state.peers.items():
            assert dump.peer(key) == peer
        rows = [row for batch in dump.packed_peers() for row in zip(*batch, strict=True)]
        assert rows == list(map(pack_peer, peers))
        assert KEY in state.peers or dump.peer(KEY) is None

    def test_a_lazy_dump_finds_each_of_many_peers_at_any_chunk_size(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        keys = [PublicKey(number.to_bytes(32, "big")) for number in range(1, 100)]
        text = "".join(f"public_key={key.hex()}\nrx_bytes={key[-1]}\n" for key in keys)
        for head in ("", "listen_port=1\n"):
            for size in (1, 10, 79, 80, 200, 1 << 20):  # where the parts end
                monkeypatch.setattr(uapi, "SPLIT_BYTES", size)
                dump = uapi.parse_dump("wg0", f"{head}{text}errno=0\n\n".encode())
                found = [dump.peer(key) for key in keys]
                assert [peer.rx_bytes for peer in found if peer] == [key[-1] for key in keys]

    def test_a_lazy_dump_of_an_invalid_or_failed_reply_raises_an_error(self) -> None:
        with pytest.raises(WireGuardError) as caught:
            uapi.parse_dump("wg0", b"errno=-5\n\n")
        assert caught.value.errno == errno.EIO
        for wrong in (b"", b"\n\n", f"public_key={KEY.hex()}\n\n".encode()):
            with pytest.raises(uapi.UapiError):
                uapi.parse_dump("wg0", wrong)

    def test_a_malformed_peer_in_a_dump_raises_only_when_that_peer_is_accessed(self) -> None:
        other = PublicKey(bytes(KEY_BYTES))
        for line in (b"endpoint=nowhere", b"endpoint=192.0.2.1", b"rx_bytes=-1", b"endpoint=\xff"):
            keys = "".join(f"public_key={key.hex()}\n" for key in (KEY, other)).encode()
            dump = uapi.parse_dump("wg0", keys + line + b"\nerrno=0\n\n")
            assert dump.peer(KEY) is not None
            with pytest.raises(WireGuardError) as caught:
                dump.peer(other)
            assert caught.value.errno == errno.EPROTO
        answer = f"public_key={KEY.hex()}\nlast_handshake_time_sec=x\nerrno=0\n\n".encode()
        with pytest.raises(WireGuardError):
            list(uapi.parse_dump("wg0", answer).packed_peers())
        answer = f"public_key={KEY.hex()}\nendpoint=192.0.2.1:0\nerrno=0\n\n".encode()
        peer = uapi.parse_dump("wg0", answer).peer(KEY)
        assert peer is not None
        assert peer.endpoint is None

    @pytest.mark.parametrize(("zone", "text"), [("lo", "[fe80::1%1]:7"), ("gone", "")])
    def test_a_zone_is_packed_as_the_number_of_its_interface(self, zone: str, text: str) -> None:
        answer = f"public_key={KEY.hex()}\nendpoint=[fe80::1%{zone}]:7\nerrno=0\n\n".encode()
        [batch] = uapi.parse_dump("wg0", answer).packed_peers()
        assert packed.endpoint_text(batch.endpoints[0]) == text

    def test_the_reply_of_an_unconfigured_interface_is_parsed_as_an_empty_state(self) -> None:
        state = uapi.parse_state("wg0", b"errno=0\n\n", {})
        assert (state.public_key, state.listen_port, state.peers) == (None, 0, {})

    def test_the_errno_of_a_reply_is_passed_to_the_caller(self) -> None:
        assert uapi.parse_errno(b"errno=-22\n\n") == errno.EINVAL
        assert uapi.parse_errno(b"errno=98\n\n") == errno.EADDRINUSE
        with pytest.raises(WireGuardError) as caught:
            uapi.parse_state("wg0", b"errno=-5\n\n", {})
        assert caught.value.errno == errno.EIO

    def test_unknown_uapi_keys_of_later_versions_are_skipped(self) -> None:
        answer = f"color=red\npublic_key={KEY.hex()}\nmood=good\nrx_bytes=1\nerrno=0\n\n"
        assert uapi.parse_state("wg0", answer.encode(), {}).peers[KEY].rx_bytes == 1

    def test_a_peer_that_sent_from_port_0_hides_only_its_endpoint(self) -> None:
        answer = f"public_key={KEY.hex()}\nendpoint=192.0.2.1:0\nerrno=0\n\n"
        assert uapi.parse_state("wg0", answer.encode(), {}).peers[KEY].endpoint is None

    def test_the_handshake_time_includes_its_nanoseconds(self) -> None:
        answer = (
            f"public_key={KEY.hex()}\nlast_handshake_time_sec=1\n"
            "last_handshake_time_nsec=500000000\nerrno=0\n\n"
        )
        assert uapi.parse_state("wg0", answer.encode(), {}).peers[KEY].last_handshake == 1.5

    @pytest.mark.parametrize(
        "lines",
        [
            "",
            "nonsense",
            "rx_bytes=1",
            "public_key=zz",
            "public_key=00",
            f"public_key={KEY.hex()}\npublic_key={KEY.hex()}",
            f"public_key={KEY.hex()}\nrx_bytes=-1",
            f"public_key={KEY.hex()}\nrx_bytes={1 << 64}",
            f"public_key={KEY.hex()}\nrx_bytes={'9' * 10000}",
            f"public_key={KEY.hex()}\nallowed_ip=10.0.0.1/8",
            f"public_key={KEY.hex()}\nendpoint=example.com:1",
            "listen_port=65536",
        ],
    )
    def test_malformed_reply_lines_raise_uapi_error(self, lines: str) -> None:
        with pytest.raises(uapi.UapiError):
            uapi.parse_state("wg0", f"{lines}\nerrno=0\n\n".encode(), {})

    @given(st.binary(max_size=200))
    def test_random_reply_bytes_raise_only_the_documented_errors(self, data: bytes) -> None:
        self.parse_or_refuse(data)

    @given(
        st.lists(
            st.tuples(
                st.sampled_from(
                    ["public_key", "endpoint", "allowed_ip", "private_key", "rx_bytes", "x", ""]
                ),
                st.text(max_size=70) | st.just(KEY.hex()) | st.integers().map(str),
            ),
            max_size=8,
        )
    )
    def test_corrupt_reply_lines_raise_only_the_documented_errors(
        self, pairs: list[tuple[str, Any]]
    ) -> None:
        lines = "".join(f"{key}={value}\n" for key, value in pairs)
        self.parse_or_refuse(f"{lines}errno=0\n\n".encode(errors="surrogatepass"))

    @staticmethod
    def parse_or_refuse(data: bytes) -> None:
        try:
            state = uapi.parse_state("wg0", data, {})
        except (uapi.UapiError, WireGuardError):
            return
        assert all(key == peer.key for key, peer in state.peers.items())

    @pytest.mark.parametrize(
        ("key", "expected"), [(PRESHARED, PRESHARED), (NO_PRESHARED_KEY, None)]
    )
    def test_a_preshared_key_is_read_but_never_printed_and_zeros_mean_none(
        self, key: PresharedKey, expected: PresharedKey | None
    ) -> None:
        reply = f"public_key={KEY.hex()}\npreshared_key={key.secret.hex()}\nerrno=0\n\n"
        peer = uapi.parse_state("wg0", reply.encode(), {}).peers[KEY]
        assert peer.preshared_key == expected
        assert repr(key.secret) not in repr(peer)

    def test_a_truncated_preshared_key_is_refused_without_being_quoted(self) -> None:
        digits = PRESHARED.secret.hex()[:-2]
        reply = f"public_key={KEY.hex()}\npreshared_key={digits}\nerrno=0\n\n"
        with pytest.raises(uapi.UapiError) as refusal:
            uapi.parse_state("wg0", reply.encode(), {})
        assert digits[:8] not in str(refusal.value)

    def test_an_oversized_reply_is_rejected(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(uapi, "MAX_ANSWER_BYTES", 100)
        with pytest.raises(uapi.UapiError, match="101 bytes"):
            uapi.parse_errno(b"x" * 101)
