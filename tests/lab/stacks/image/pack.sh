# Packs the two layers of the stacks' image into /layers. The second one deletes a file and empties a folder.
mkdir -p /layers /first /second/etc/replaced /second/usr/local/bin
programs="/usr/bin/busybox /usr/bin/install /usr/bin/socat /usr/bin/redis-server /usr/bin/redis-cli /usr/bin/doveadm /usr/bin/doveconf
    /usr/bin/getent /usr/sbin/dovecot /usr/sbin/sendmail $(ls /usr/sbin/post*) $(find /usr/lib/postfix /usr/lib/dovecot ! -type d)"
libraries=$(ldd $programs 2>/dev/null | grep -o '/[^ ]* (0x' | cut -d' ' -f1 | sed -E 's,^/lib,/usr/lib,' | sort -u)
settings="/etc/passwd /etc/group /etc/services /etc/nsswitch.conf /etc/host.conf /etc/postfix/master.cf /etc/postfix/postfix-files
    /etc/ssl/certs/ssl-cert-snakeoil.pem /etc/ssl/private/ssl-cert-snakeoil.key"
cp --parents --preserve=mode,ownership --dereference $(printf '%s\n' $programs $libraries $settings | sort -u) /first

cd /first
rm usr/lib/dovecot/libdovecot*.so usr/lib/dovecot/libdovecot*.so.0.0.0 # Only the copies named .so.0 are used.
for folder in bin sbin lib lib64; do ln -s usr/$folder $folder; done
for tool in $(busybox --list); do [ -e usr/bin/$tool ] || ln -s busybox usr/bin/$tool; done
mkdir -p run var/mail var/spool/postfix var/lib/postfix var/lib/dovecot etc/dovecot etc/replaced
ln -s /run var/run
install -d -m 1777 tmp
chown postfix: var/lib/postfix
touch etc/postfix/dynamicmaps.cf
echo old | tee etc/deleted etc/replaced/old >/dev/null
tar -cf /layers/1.tar --numeric-owner -- *

cd /second
touch etc/.wh.deleted etc/replaced/.wh..wh..opq etc/replaced/new
install /tmp/package/serve /tmp/package/watch usr/local/bin
mkdir etc/dovecot
ln -s /conf/dovecot.conf etc/dovecot/dovecot.conf
tar -cf /layers/2.tar --numeric-owner -- *
cd /
rm -r /first /second
