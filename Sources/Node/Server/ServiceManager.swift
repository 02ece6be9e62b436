import Glibc
import Transport

/// Reports this process's state to its service manager (`sd_notify(3)`). Does nothing without one.
final class ServiceManager: LoopObserver {
    private let socket: FileDescriptor
    private var address = sockaddr_un()
    private var length: socklen_t
    private let loop: EventLoop
    /// The interval between watchdog notifications in microseconds, which is half the manager's timeout; nil if it has
    /// no watchdog.
    private let pulse: UInt64?
    /// When to send the next watchdog notification.
    private(set) var deadline = UInt64.max

    /// Nil if `NOTIFY_SOCKET` does not name a socket.
    init?(_ loop: EventLoop) {
        guard let name = getenv("NOTIFY_SOCKET").map({ String(cString: $0) }),
            name.hasPrefix("/") || name.hasPrefix("@"),
            name.utf8.count < 108
        else { return nil }
        socket = FileDescriptor(adopting: Glibc.socket(AF_UNIX, Int32(SOCK_DGRAM.rawValue | SOCK_CLOEXEC.rawValue), 0))
        address.sun_family = sa_family_t(AF_UNIX)
        var path = Array(name.utf8)
        // An abstract socket: its name begins with a zero byte.
        if path[0] == UInt8(ascii: "@") { path[0] = 0 }
        withUnsafeMutableBytes(of: &address.sun_path) { $0.copyBytes(from: path) }
        length = socklen_t(MemoryLayout<sa_family_t>.size + path.count)
        self.loop = loop
        func number(_ variable: String) -> UInt64? { getenv(variable).flatMap { UInt64(String(cString: $0)) } }
        let isForMe = number("WATCHDOG_PID").map { $0 == UInt64(getpid()) } ?? true
        pulse = isForMe ? number("WATCHDOG_USEC").map { max($0 / 2, 1_000) } : nil
        loop.add(self)
    }

    func ready(_ status: String) {
        sendNotification("READY=1\nSTATUS=\(status)")
        if let pulse { deadline = loop.now + pulse }
    }

    /// Reports that the node is reloading its settings; `ready` follows.
    func reloading() {
        var time = timespec()
        clock_gettime(CLOCK_MONOTONIC, &time)
        sendNotification("RELOADING=1\nMONOTONIC_USEC=\(time.tv_sec * 1_000_000 + time.tv_nsec / 1_000)")
    }

    func stopping() { sendNotification("STOPPING=1") }

    /// Sends the watchdog notification if it is due.
    func endTurn(now: UInt64) {
        guard let pulse, now >= deadline else { return }
        deadline = now + pulse
        sendNotification("WATCHDOG=1")
    }

    private func sendNotification(_ text: String) {
        var text = text
        text.withUTF8 { bytes in
            _ = withUnsafePointer(to: &address) {
                $0.withMemoryRebound(to: sockaddr.self, capacity: 1) {
                    sendto(socket.raw, bytes.baseAddress, bytes.count, Int32(MSG_NOSIGNAL), $0, length)
                }
            }
        }
    }
}
