import Glibc

/// An open descriptor with one owner, which closes it exactly once. The compiler refuses copies, and uses after
/// `release`.
public struct FileDescriptor: ~Copyable {
    /// The number for system calls. It still belongs to this value.
    public let raw: Int32

    /// Takes over a descriptor that has no other owner.
    public init(adopting raw: Int32) { self.raw = raw }

    /// Gives the number to a new owner, which has to close it.
    public consuming func release() -> Int32 {
        let raw = self.raw
        discard self
        return raw
    }

    deinit { _ = close(raw) }
}

/// The limits that the operating system sets for the process.
public enum ResourceLimits {
    /// Raises the limit of open descriptors as far as the system allows, and returns it (0 if it cannot be read).
    @discardableResult
    public static func raiseOpenDescriptors() -> Int {
        var limit = rlimit()
        guard getrlimit(__rlimit_resource_t(RLIMIT_NOFILE.rawValue), &limit) == 0 else { return 0 }
        let wanted = limit.rlim_max
        if limit.rlim_cur < wanted {
            limit.rlim_cur = wanted
            _ = setrlimit(__rlimit_resource_t(RLIMIT_NOFILE.rawValue), &limit)
            _ = getrlimit(__rlimit_resource_t(RLIMIT_NOFILE.rawValue), &limit)
        }
        return Int(clamping: limit.rlim_cur)
    }
}
