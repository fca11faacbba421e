vmail_user /var/vmail
cp "dovecot-$DOVECOT.conf" /etc/dovecot/conf.d/99-ldap.conf
[ "$DOVECOT" != 2.3 ] || cat dovecot-ldap.conf.ext >>/etc/dovecot/dovecot-ldap.conf.ext
lmtp_delivery conf.d/10-master.conf
submission submission conf.d/10-master.conf

for user in alice@example.test bob@example.test alice@other.test; do
    printf 'dn: mail=%s,dc=lab\nobjectClass: inetOrgPerson\ncn: %s\nsn: Example\nmail: %s\nuserPassword: %s\n\n' \
        $user ${user%@*} $user "$(slappasswd -s secret)"
done | runuser -u openldap -- slapadd
printf 'server_host = ldap://127.0.0.1\nversion = 3\nbind = no\nsearch_base = dc=lab\n' >/etc/postfix/users.cf
printf 'query_filter = (mail=%%s)\nresult_attribute = mail\n' >>/etc/postfix/users.cf
echo 'postmaster@example.test alice@example.test' >/etc/postfix/virtual
postmap /etc/postfix/virtual
postconf 'virtual_mailbox_domains=example.test other.test' virtual_mailbox_maps=proxy:ldap:/etc/postfix/users.cf \
    virtual_alias_maps=hash:/etc/postfix/virtual

rspamd_as_milter
echo 'servers = "127.0.0.1";' >/etc/rspamd/local.d/redis.conf

sed -i 's|^# *\(Alias /roundcube\)|\1|' /etc/roundcube/apache.conf
echo 'ServerName mail.lab' >/etc/apache2/conf-available/name.conf
a2enconf -q name
