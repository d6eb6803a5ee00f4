"""The lab's certificate authority."""

import asyncio
import ssl

from wgmap_chaos.lab.etcd.certificates import AUTHORITY, Authority


async def test_a_client_with_strict_checks_accepts_a_servers_certificate(tmp_path):
    authority = Authority(tmp_path)
    authority.create()
    authority.issue("ms1", "127.0.0.1")
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(authority.certificate("ms1"), authority.key("ms1"))
    trusting = ssl.create_default_context(cafile=authority.certificate(AUTHORITY))
    trusting.verify_flags |= ssl.VERIFY_X509_STRICT

    listening = asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=serving)
    async with await listening as server:
        _, writer = await asyncio.open_connection(*server.sockets[0].getsockname(), ssl=trusting)
        assert writer.get_extra_info("peercert")["subject"] == ((("commonName", "ms1"),),)
        writer.close()
        await writer.wait_closed()
