import Glibc

/// An error from a system call, or from parsing or resolving an address.
public enum SocketError: Error, Equatable, Sendable {
    /// Binding to or listening on `address` failed with the `errno` value `code`. `option` is the command-line flag
    /// that set the address, if any.
    case cannotListen(address: String, code: Int32, option: String?)
    /// The text is not a valid address. `expected` describes the accepted syntax.
    case badAddress(String, expected: String)
    /// The host name could not be resolved.
    case unknownHost(String, reason: String)
    /// The system call `call` failed with the `errno` value `code`.
    case system(call: String, code: Int32)
}

/// Returns the `strerror` message with a lower-case first letter, for use within a sentence.
package func systemMessage(_ code: Int32) -> String {
    guard let text = strerror(code) else { return "error \(code)" }
    let message = String(cString: text)
    return message.prefix(1).lowercased() + message.dropFirst()
}

extension SocketError: CustomStringConvertible {
    /// A message for users, which states what failed and suggests a remedy.
    public var description: String {
        switch self {
        case .cannotListen(let address, let code, let option):
            let hint = option.map { " with \($0)" } ?? ""
            let start = "cannot listen on \(address): \(systemMessage(code)); "
            return switch code {
            case EADDRINUSE: start + "stop the other program or choose another port\(hint)"
            case EADDRNOTAVAIL: start + "no interface of this host has that address; choose a local address\(hint)"
            case EACCES: start + "ports below 1024 need privileges; choose a higher one\(hint)"
            default: start + "choose another address\(hint)"
            }
        case .badAddress(let text, let expected): return "\"\(text)\" is not an address; write \(expected)"
        case .unknownHost(let host, let reason):
            return "cannot find the address of \"\(host)\": \(reason); check the name or give a numeric address"
        case .system(let call, let code):
            let advice =
                switch code {
                case EMFILE, ENFILE: "raise the limit of open files (ulimit -n)"
                case ENOMEM, ENOBUFS: "the system is out of memory; free some and restart"
                default: "this is not expected on Linux 5 or later; report it with this line"
                }
            return "\(call): \(systemMessage(code)); \(advice)"
        }
    }
}
