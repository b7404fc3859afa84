"""Members on 64-bit ARM, emulated by qemu-user, beside members on x86-64.

Emulation shows differences in the compiled code and in the formats. It cannot show ARM's weaker ordering of
memory accesses, or its speed.
"""
