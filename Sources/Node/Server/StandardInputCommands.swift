import CLISupport
import Commands
import Glibc
import Transport

/// The commands that `hypha cluster` sends to a node over the node's standard input.
final class StandardInputCommands: EventHandler {
    private let loop: EventLoop
    /// Blocks traffic to these peers until the next such command, to simulate a partition.
    private let cutOff: (Set<SocketAddress>) -> Void
    /// Called when standard input has ended: `hypha cluster` is gone, and no node may outlive it.
    private let end: () -> Void
    private var lines = LineSplitter()

    init(_ loop: EventLoop, cutOff: @escaping (Set<SocketAddress>) -> Void, end: @escaping () -> Void) throws {
        (self.loop, self.cutOff, self.end) = (loop, cutOff, end)
        try loop.register(STDIN_FILENO, for: .read, handler: self)
    }

    func ready(_ token: UInt32, _ readiness: Readiness) {
        var room = [UInt8](repeating: 0, count: 4_096)
        let count = room.withUnsafeMutableBytes { read(STDIN_FILENO, $0.baseAddress, $0.count) }
        if count > 0 {
            lines.feed(room[..<count]) { line in
                let words = line.split(separator: 0x20).map { String(decoding: $0, as: UTF8.self) }
                guard words.first == ClusterCommand.cutOffOrder else { return }
                cutOff(Set(words.dropFirst().compactMap { try? SocketAddress.resolve($0).first }))
            }
        } else if count == 0 || (errno != EAGAIN && errno != EINTR) {
            loop.deregister(STDIN_FILENO)
            end()
        }
    }
}
