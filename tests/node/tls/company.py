"""A company's PKI: a root, an intermediate CA, and certificates without the nodes' internal names."""

from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from quorumlog.node.tls.issuing import check_host


def _issue(name, issuer, *extensions):
    key, subject = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string(f"CN={name}")
    signer, signer_name, _ = issuer or (key, subject, None)
    validity = (datetime.now(UTC) + timedelta(days=days) for days in (-1, 90))
    builder = x509.CertificateBuilder(signer_name, subject, key.public_key(), x509.random_serial_number(), *validity)
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    return key, subject, builder.sign(signer, hashes.SHA256()).public_bytes(Encoding.PEM)


class Company:
    def __init__(self, folder):
        root = _issue(f"{folder.name} root", None, x509.BasicConstraints(True, None))
        self._issuer = _issue(f"{folder.name} issuer", root, x509.BasicConstraints(True, 0))
        self.folder, self.root = folder, root[2]

    def server(self, *hosts):
        usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
        return self._write("server", usage, x509.SubjectAlternativeName(map(check_host, hosts)))

    def client(self, name):
        return self._write(name, x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]))

    def _write(self, name, *extensions):
        key, _, certificate = _issue(name, self._issuer, *extensions)
        (folder := self.folder / name).mkdir(parents=True, exist_ok=True)
        (folder / "ca.crt").write_bytes(self.root)
        (folder / "tls.crt").write_bytes(certificate + self._issuer[2])
        (folder / "tls.key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        return folder
