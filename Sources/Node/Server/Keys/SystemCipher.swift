import Commands
import Glibc
import Gossip
import Transport

/// The ciphers of OpenSSL, for datagrams.
struct SystemCipher: DatagramCipher {
    let library: OpenSSL

    /// Cryptographically secure random bytes.
    static func randomBytes(_ count: Int) -> [UInt8] {
        [UInt8](unsafeUninitializedCapacity: count) { room, used in
            precondition(getentropy(room.baseAddress!, count) == 0, "getentropy failed with error \(errno)")
            used = count
        }
    }

    func random(_ count: Int) -> [UInt8] { Self.randomBytes(count) }

    func senderKey(_ secret: [UInt8], salt: DatagramSalt) -> any SenderKey {
        let salt =
            withUnsafeBytes(of: salt.first.littleEndian) { Array($0) }
            + withUnsafeBytes(of: salt.last.littleEndian) { Array($0) }
        return Key(key: MessageKey(library, key: library.derive(secret, salt: salt, for: "hypha datagram 1")))
    }

    func mac(_ secret: [UInt8], _ message: [UInt8]) -> [UInt8] { Array(library.mac(secret, message).prefix(16)) }

    func authority(of key: ClusterKey) -> [UInt8] { ClusterAuthority.secret(library, derivedFrom: key.text) }

    private struct Key: SenderKey {
        let key: MessageKey

        func seal(_ bytes: inout [UInt8], from start: Int, counter: UInt64) {
            key.seal(&bytes, head: start, text: start + DatagramSeal.headBytes, counter: counter)
        }

        func open(_ datagram: RawSpan, counter: UInt64) -> [UInt8]? {
            key.open(datagram, headBytes: DatagramSeal.headBytes, counter: counter)
        }
    }
}
