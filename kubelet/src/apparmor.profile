# The RuntimeDefault profile. It includes no files, so loading it needs only the parser.
profile kontiki-default flags=(attach_disconnected, mediate_deleted) {
  # The container's namespaces, capabilities and seccomp filter limit these.
  capability,
  file,
  network,
  unix,
  umount,

  # A container can signal and trace only processes with this profile, also with hostPID. Some kernels stack the profile on
  # `unconfined` for a process in a user namespace.
  signal (receive),
  signal (send) peer=kontiki-default,
  signal (send) peer=kontiki-default//&unconfined,
  ptrace (readby, tracedby),
  ptrace (read, trace) peer=kontiki-default,
  ptrace (read, trace) peer=kontiki-default//&unconfined,

  # A new mount would expose the paths below under other names.
  deny mount,
  deny pivot_root,

  # Kernel memory, firmware, security policy and the power meters, which are a side channel.
  deny /proc/{kcore,sysrq-trigger} rw,
  deny /sys/{firmware,kernel/security,devices/virtual/powercap}/** rw,

  # Settings of the whole machine. The container's cgroup and its network and IPC sysctls are not among them.
  deny /proc/* w,
  deny /proc/{acpi,asound,bus,driver,fs,irq,scsi}/** w,
  deny /proc/sys/{abi,debug,dev,fs,vm}/** w,
  deny /proc/sys/kernel/{[^ms],m[^s],s[^eh],se[^m]}** w,
  deny /sys/{block,bus,class,dev,devices,hypervisor,kernel,module,power}/** w,
  deny /sys/fs/[^c]** w,
}
